name: DSDP conformance
description: Test an implementation of DSDP with the conformance suite. It needs Python 3.14 or later as python3.

inputs:
  adapter:
    description: The command that starts your adapter.
    required: true
  arguments:
    description: More arguments of `dsdp-conformance run`, such as `--role drafter --expect known.toml`.
    default: ""
  reports:
    description: The folder for junit.xml, report.json and report.html.
    default: dsdp-reports

runs:
  using: composite
  steps:
    - name: Install the suite
      shell: bash
      run: |
        python3 -m venv "$RUNNER_TEMP/dsdp"
        source "$RUNNER_TEMP/dsdp/bin/activate"
        pip install 'cbor2>=6.3,<7' 'cryptography>=45' 'numpy>=2.0,<3' 'trio>=0.30,<1' 'wsproto>=1.2,<2' 'jinja2>=3.1.6,<4'
        pip install --no-deps "$GITHUB_ACTION_PATH/../../.."
    - name: Run the suite
      shell: bash
      env:
        ADAPTER: ${{ inputs.adapter }}
        ARGUMENTS: ${{ inputs.arguments }}
        REPORTS: ${{ inputs.reports }}
      # xargs splits quoted arguments as a shell does, but expands nothing.
      run: |
        mkdir -p "$REPORTS"
        xargs "$RUNNER_TEMP/dsdp/bin/dsdp-conformance" run --exec "$ADAPTER" --strict \
          --junit "$REPORTS/junit.xml" --json "$REPORTS/report.json" --html "$REPORTS/report.html" <<< "$ARGUMENTS"
