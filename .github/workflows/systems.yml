# What a newcomer does first, and the tests that need no Linux, on each system. `.ci/run` has all tests, on Linux.
name: systems

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  system:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { os: ubuntu-latest, python: "3.14" }
          - { os: ubuntu-24.04-arm, python: "3.15" }
          - { os: macos-latest, python: "3.15" }
          - { os: windows-latest, python: "3.15" }
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - name: Install a node
        run: python -m pip install -e .
      - name: The demo, with a real model
        run: dsdp demo --max-tokens 32
      - name: Install the tests
        run: python -m pip install -e ".[test-core]"
      - name: The core, and what differs between systems
        run: python -m pytest -n auto --dist loadfile tests/core tests/project/test_systems.py
      - name: The four rungs of the conformance suite
        run: dsdp-conformance run --strict --patience 3 --exec "python -m conformance.examples.python --nodes reference_nodes.door"
