#!/bin/bash
# The checker of GitHub's workflows: $PLATFORMS/actionlint/bin/actionlint.
. "$(dirname "$0")/common.sh"
[ -d "$PLATFORMS/actionlint" ] || micromamba create -q -y -p "$PLATFORMS/actionlint" -c conda-forge actionlint
