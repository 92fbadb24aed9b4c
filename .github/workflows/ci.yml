# The checks of .ci/run and of .ci/run --all checks, as parallel jobs.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    name: ${{ matrix.name }}
    runs-on: ubuntu-latest
    timeout-minutes: 40
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: lint, make: resolve lint oldest }
          - { name: newest, make: newest NIGHTLY=1 }
          - { name: manual, make: .venv/.ci test-manual }
          - { name: cuda, make: test-cuda SHARE=1 }
          - { name: fast, make: etcd test }
          - { name: slow, make: etcd test-slow SHARE=1 ONLY="not manual and not processes" }
          - { name: processes, make: etcd test-slow SHARE=1 ONLY="not manual and processes" }
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/make
        with:
          name: ${{ matrix.name }}
          arguments: ${{ matrix.make }}

  # Observed to pass only under Wine, so it does not block a merge.
  windows:
    runs-on: windows-latest
    timeout-minutes: 40
    continue-on-error: true
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: python -m pip install --constraint constraints.txt uv
      - run: >-
          uv pip install --system --constraint constraints.txt --requirement pyproject.toml
          --extra data --extra opt --extra plot --extra torch
          hypothesis ipykernel ml-dtypes nbclient pytest pytest-timeout pytest-xdist setuptools
      - run: python .ci/windows.py

  # Not yet observed to pass, so it does not block a merge.
  macos:
    runs-on: macos-latest
    timeout-minutes: 40
    continue-on-error: true
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: make demo
      - run: make test
      - run: make test-slow TESTS="tests/integrations/test_scripts.py tests/integrations/test_platforms.py tests/elastic/test_failures.py"
