# `.ci/run` covers a tenth of the slow tests. This runs all of them once a week.
name: slow

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  slow:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        slice: [0, 1, 2, 3]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # Compatibility tests run released commits.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Install system packages
        run: sudo .ci/install
      - name: Run the slow tests, as root for network namespaces
        run: sudo env "PATH=$PATH" make slow ARGS=--slice=${{ matrix.slice }}/${{ strategy.job-total }}
