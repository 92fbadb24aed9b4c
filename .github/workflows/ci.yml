# The checks of .ci/run, as parallel jobs.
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
          - { name: manual, make: .venv/.ci test-manual }
          - { name: fast, make: etcd test }
          - { name: slow, make: etcd test-slow ONLY="not manual and not processes" }
          - { name: processes, make: etcd test-slow ONLY="not manual and processes" }
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/make
        with:
          name: ${{ matrix.name }}
          arguments: ${{ matrix.make }}
