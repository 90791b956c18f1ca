#!/bin/bash
# A linker for ARM64 and x86, with which tests/platforms/instructions.py makes programs of kernels: $PLATFORMS/lld.
. "$(dirname "$0")/common.sh"
[ -d "$PLATFORMS/lld" ] || micromamba create -q -y -p "$PLATFORMS/lld" -c conda-forge lld
