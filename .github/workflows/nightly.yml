# Every case of every test, and the other supported versions with the fixed sample.
# All jobs include the nightly tier.
name: Nightly

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  all:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        part: [checks, manual, cuda-1, cuda-2, timed, windows, tests-1, tests-2, tests-3, tests-4,
               tests-5, tests-6, tests-7, tests-8, tests-9, tests-10, tests-11, tests-12]
    steps:
      - uses: actions/checkout@v4
      - if: matrix.part == 'windows'
        run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends wine wine64
      - if: matrix.part == 'windows'
        uses: mamba-org/setup-micromamba@v2
      - uses: ./.github/make
        with:
          name: ${{ matrix.part }}
          command: .ci/run
          arguments: --all ${{ matrix.part }}

  check:
    name: ${{ matrix.name }}
    runs-on: ubuntu-latest
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: python-3.15, python: "3.15" }
          - { name: reversed, make: test PARALLEL=--reverse }
          - { name: open-mpi, make: test test-slow MPI=openmpi }
          # Without the frameworks: transformers requires a newer PyTorch.
          - name: oldest-torch
            make: oldest-torch test test-slow TESTS="tests/optim tests/problems tests/derivatives tests/package/test_torch_compat.py tests/conformance/test_coverage.py tests/integrations/test_scripts.py tests/integrations/test_sharded.py tests/integrations/test_study_files.py"
          # The newest release, which may be beyond the bound of the extra all.
          - name: newest-torch
            make: newest-torch test test-slow TESTS="tests/optim tests/problems tests/integrations tests/compat tests/package/test_torch_compat.py tests/conformance/test_coverage.py"
          - name: newest-torch-cuda
            make: test-cuda TORCH=torch TESTS="tests/cuda tests/docs/test_readme.py"
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/make
        with:
          name: ${{ matrix.name }}
          python: ${{ matrix.python || '3.14' }}
          arguments: etcd ${{ matrix.make || 'test test-slow' }}
        env:
          NIGHTLY: 1
