"""The start screen of ``dsdp up`` on a terminal of 80 by 24, with a real node on loopback."""

from __future__ import annotations

import math
import os
import re
import subprocess
import sys

import pytest

from tests.support.ports import free_ports
from tests.support.processes import DSDP, spawn
from tests.support.tiny_hf import write_folder

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="needs a pseudo-terminal")]


def test_the_start_screen_fits_and_its_commands_work(tmp_path):
    model = write_folder(tmp_path / "tiny")
    dsdp = DSDP
    env = os.environ | {"DSDP_HOME": str(tmp_path), "COLUMNS": "80", "HF_HUB_OFFLINE": "1"}
    options = ["--model", str(model), "--draft-model", "ngram", "--no-mdns", "--interface", "127.0.0.1"]
    port, _, _, http_port = free_ports(4)
    options += ["--port", str(port), "--http", str(http_port), "--public-url", "https://chat.example"]

    def run(*words):
        return subprocess.run([*dsdp, *words], env=env, capture_output=True, text=True, check=True).stdout

    reader, terminal = os.openpty()
    with spawn([*dsdp, "up", *options], env=env, stdout=terminal, stderr=subprocess.DEVNULL) as node:
        os.close(terminal)
        with open(reader, encoding="utf-8") as output:
            lines = []
            while not lines or not lines[-1].startswith("Press Ctrl-C"):
                lines.append(output.readline().rstrip())
            screen = "\n".join(lines)
            # The temporary directory's path varies in length.
            counted = [line.replace(str(model), "tiny") for line in lines]
            assert sum(max(1, math.ceil(len(line) / 80)) for line in counted) <= 24, screen
            assert "dsdp-join-" in screen and "run: dsdp qr" in screen
            assert run("qr").startswith("https://chat.example/")
            assert re.search(r"(?m)^engine +built-in", screen)
            assert re.search(r"(?m)^tiny .* verifier ", run("ps", "--no-mdns"))
            run("stop", "tiny", "--no-mdns")
            assert node.wait() == 0
