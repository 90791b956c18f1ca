"""Parts of the documented deployments."""

from __future__ import annotations

import ast
import re
import shlex
import signal
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from tests.lan.sandbox import ROOT
from tests.lan.terminals import Terminal


@dataclass(frozen=True)
class Deployment:
    """How one deployment file runs the program."""

    argv: Sequence[str]
    environment: Mapping[str, str]
    data_dir: str
    stop: signal.Signals


def container_deployment() -> Deployment:
    text = re.sub(r"\\\n", " ", (ROOT / "deploy" / "Containerfile").read_text("utf-8"))
    steps = dict(line.split(" ", 1) for line in text.splitlines() if line and not line.startswith("#"))
    assert ast.literal_eval(steps["ENTRYPOINT"]) == ["dsdp"] and steps["USER"] != "root"
    environment = dict(word.split("=", 1) for word in shlex.split(steps["ENV"]))
    return Deployment(
        ast.literal_eval(steps["CMD"]),
        {"HOME": "/home/node", **environment},
        steps["VOLUME"],
        signal.Signals[steps["STOPSIGNAL"]],
    )


def token_source(first: Terminal) -> Callable[[], str]:
    """Return a getter for the first machine's latest join token. Tokens are single-use."""
    used: list[str] = []

    def next_token() -> str:
        for number in range(len(used) + 1):
            first.wait_for_output(r"(?s)" + r"dsdp up dsdp-join-.*" * (number + 1))
        found = re.findall(r"dsdp up (dsdp-join-\S+)", "".join(first.lines))[len(used)]
        used.append(found)
        return str(found)

    return next_token
