"""Finds protocol violations in recorded traffic: a node's transcript (in the `replay` format), or a suite report."""

from __future__ import annotations

import json
from collections.abc import Iterator
from math import inf
from pathlib import Path
from typing import Any

from conformance.referee.history import Breach, Party
from conformance.referee.links import Link
from conformance.referee.referee import Referee
from dsdproto.errors import DsdpError

STEP = 0.001
"""Seconds assumed between transcript steps that have no timestamp."""


class NoCapture(DsdpError):
    """A file contains no captured session. The message gives the expected formats."""


def of_transcript(transcript: dict[str, Any]) -> Referee:
    """Check one node's transcript. Raise KeyError, ValueError or TypeError if it is malformed."""
    checker = Referee()
    # Violations by all nodes are reported, but only the recorder has all of its links in the transcript.
    recorder = Party(f"recorder {transcript['recorder'][:8]}", judged=True, whole=True)
    links: list[Link] = []
    for number, connection in enumerate(transcript["connections"]):
        peer = Party(f"peer {connection['peer'][:8]}", judged=True)
        recorder_dialed = connection["side"] == "dialer"
        links.append(checker.link(f"connection {number}", *((recorder, peer) if recorder_dialed else (peer, recorder))))
    for index, (number, direction, data, *timestamp) in enumerate(transcript["steps"]):
        seconds = float(timestamp[0]) if timestamp else index * STEP
        link = links[number]
        if direction == "lost":
            link.end(seconds)
        else:
            # `parties[True]` is the dialer, so the second argument says whether the dialer sent the data.
            link.feed(seconds, (direction == "out") == (link.parties[True] is recorder), bytes.fromhex(data))
    checker.weigh(inf)  # No later message can explain a suspected violation, so report or discard each one now.
    return checker


def of_wire(wire: list[dict[str, Any]]) -> Referee:
    """Check the wire log of one case in a report, which holds the traffic between the node and the mock peers."""
    checker = Referee()
    # Report only the node's violations, since mock peers break rules on purpose. The log has all of the node's links.
    node = Party("node", judged=True, whole=True)
    links: dict[str, Link] = {}
    for entry in wire:
        name, text = entry["peer"], entry["text"]
        if entry["direction"] == "event":
            if "connected as" in text or "was dialed as" in text:
                peer = Party(name, judged=False)
                ends = (peer, node) if "connected as" in text else (node, peer)
                links[name] = checker.link(name, *ends)
            elif name in links and text.startswith(("closed by", "broken off", "the suite hangs up")):
                links[name].end(entry["t"])
        elif name in links and not entry["door"]:  # Skip the test adapter's control traffic.
            link = links[name]
            if entry["size"] > len(entry["hex"]) // 2:
                link.spoil()  # Stop checking the link, because the log entry is truncated.
            by_node = entry["direction"] == "received"
            link.feed(entry["t"], by_node == (link.parties[True] is node), bytes.fromhex(entry["hex"]))
    checker.weigh(inf)
    return checker


def check_file(path: Path) -> Iterator[tuple[str, list[Breach]]]:
    """Yield (label, violations) for each session in a file. Raises NoCapture."""
    try:
        text = path.read_text("utf-8")
        documents = [json.loads(text)] if text.lstrip()[:1] == "{" and "\n{" not in text.strip() else None
        for number, document in enumerate(documents or map(json.loads, filter(str.strip, text.splitlines())), 1):
            if "cases" in document:
                for case in document["cases"]:
                    yield case["id"], of_wire(case["wire"]).breaches
            else:
                yield f"transcript {number}", of_transcript(document.get("transcript", document)).breaches
    except (UnicodeDecodeError, ValueError, KeyError, TypeError, IndexError, AttributeError) as error:
        hint = (
            "expected a report with wire logs (`run --json FILE --wire all`), or transcripts in the format of `replay`"
        )
        raise NoCapture(f"{path} holds no captured session: {type(error).__name__} {error}; {hint}") from error
