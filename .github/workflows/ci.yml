# The parts of .ci/run for every change, and every test case once a week. Any fork can run them.
name: CI

on:
  push:
  pull_request:
  schedule:
    - cron: "23 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  run:
    name: .ci/run ${{ matrix.part }}
    if: github.event_name != 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        part: [static, quick, slower, interop]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      # Each run adds its compiled programs to those of the newest one with the same versions.
      - uses: actions/cache@v4
        if: matrix.part != 'static'
        with:
          path: ~/.cache/jaxdist-tests
          key: programs-${{ matrix.part }}-${{ hashFiles('constraints.txt') }}-${{ github.run_id }}
          restore-keys: programs-${{ matrix.part }}-${{ hashFiles('constraints.txt') }}-
      - run: .ci/run ${{ matrix.part }}

  macos:
    name: Tests on macOS
    if: github.event_name != 'schedule'
    runs-on: macos-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: pip install -c constraints.txt '.[test]'
      - run: python -m pytest -n 2
      - run: python -m pytest -m 'medium or slow' tests/processes/test_macos.py
        if: ${{ !cancelled() }}

  newest:
    name: Tests with the newest JAX
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: pip install '.[test]'
      # This ignores the upper bound on JAX, to show when it can be raised.
      - run: pip install --upgrade jax flax
      - run: python -m pytest -n 2
      - run: .ci/notebooks
        if: ${{ !cancelled() }}

  full:
    name: Every case, part ${{ matrix.part }}
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        part: [1, 2, 3, 4, 5]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/full ${{ matrix.part }}/${{ strategy.job-total }}
