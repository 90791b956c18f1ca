"""A real Ollama, which `make programs` installs."""

import os
import re
import shutil
import subprocess
from contextlib import contextmanager

import pytest

from tests.support.processes import discard_output, spawn


@contextmanager
def ollama_server(home, modelfiles):
    """Start Ollama on a free port, create a model from each Modelfile, and yield the URL."""
    if shutil.which("ollama") is None:
        pytest.skip("not installed: ollama")
    env = {"PATH": os.environ["PATH"], "HOME": str(home), "OLLAMA_HOST": "127.0.0.1:0", "OLLAMA_NO_CLOUD": "1"}
    command = ["ollama", "serve"]
    with spawn(command, graceful=True, env=env, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as server:
        matches = (re.search(rb"Listening on (127\.0\.0\.1:\d+)", line) for line in server.stderr)
        env["OLLAMA_HOST"] = next(filter(None, matches))[1].decode()
        discard_output(server.stderr)
        for name, text in modelfiles.items():
            (home / "Modelfile").write_text(f"{text}\nPARAMETER num_thread 1\n")
            subprocess.run(["ollama", "create", name], env=env, cwd=home, check=True)
        yield f"http://{env['OLLAMA_HOST']}"
