"""Run `dsdp` with a pool stage that fails its passes while a file exists. The first argument is that file."""

import sys
from pathlib import Path

from dsdpmodels.base import BackendError
from dsdpmodels.llamacpp._pool.stage import LlamaCppStage
from reference_nodes.cli.main import main

if __name__ == "__main__":
    switch, step = Path(sys.argv.pop(1)), LlamaCppStage.step

    def flaky_step(self, request):
        if switch.exists():
            raise BackendError("an illegal memory access")
        return step(self, request)

    LlamaCppStage.step = flaky_step
    sys.exit(main())
