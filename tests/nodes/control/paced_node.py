"""Run `dsdp` with a mock image encoder and slow forward passes, so that a fault can strike during a response."""

import sys
import time

import pytest

from dsdpmodels._vision import ImageError
from reference_nodes.cli.main import main
from reference_nodes.runtime import job_runner
from tests.support.mock_encoder import MockEncoder


def no_encoder(*args):
    raise ImageError("install the extra", "missing_extra")


if __name__ == "__main__":
    has_encoder = sys.argv.pop(1) == "encoder"
    patch = pytest.MonkeyPatch()
    MockEncoder(patch)
    if not has_encoder:
        patch.setattr("reference_nodes.text.images.pool.open_encoder", no_encoder)
    patch.setattr("dsdpmodels._engine_selection.is_installed", lambda name: has_encoder or name == "own")
    run_job = job_runner.run_job
    patch.setattr(job_runner, "run_job", lambda *args: time.sleep(0.03) or run_job(*args))
    sys.exit(main())
