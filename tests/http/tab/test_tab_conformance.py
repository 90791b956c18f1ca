"""Run the conformance suite on the browser drafter (a "tab"), and compare its parsers with the reference."""

from __future__ import annotations

import json
import random
import subprocess
from collections import Counter
from typing import Any

import pytest

from conformance.case import Case
from conformance.door.exec import ExecDoor as ExecAdapter
from conformance.reach.process import Answer, read_answer
from conformance.runner import Options, Runner
from conformance.static import vectors
from conformance.static.compare import difference, differs
from conformance.verdict import Verdict
from dsdproto.registry import Role
from dsdproto.wire import cbor
from dsdproto.wire.frames import encode_frame
from tests.http.tab.node_driver import command
from tests.suite.node_processes import cases_of
from tests.suite.nodejs_example import needs_node
from tests.suite.python_example import call_example

pytestmark = needs_node

SAMPLING_FUNCTIONS = ("philox", "word", "fixed", "choose", "choose_min_p", "siblings", "score", "adjust")
DRAFTER_FUNCTIONS = (*SAMPLING_FUNCTIONS, "prefix", "contract", "drafter")
PARSED_MESSAGES = (
    "HELLO",
    "READY",
    "PING",
    "PONG",
    "GOODBYE",
    "ERROR",
    "STATUS",
    "CAPACITY",
    "ATTACH",
    "ADVANCE",
    "DETACH",
)
"""The messages whose fields a drafter reads."""
CERTIFICATE_CASES = (
    "other-node-id",
    "other-cluster",
    "dials-another-node-id",
    "dials-a-hello-of-another-cluster",
    "drafter-hello",
)
"""Cases that check HELLO against a certificate. A guest has none, and trusts the node that served its page."""
DUPLICATE_LINK_CASES = (
    "twins",
    "not-twins",
    "dials-a-twin",
    "dials-a-lower-twin",
    "dials-a-far-twin",
    "dials-one-that-restarts",
)
"""Cases with two links to one node. A tab has one link."""
HISTORY_CASES = ("remembers-apart",)
"""Cases of a drafter that remembers other sessions. A tab does not."""
QUICK_CASE_IDS = (
    "dials-and-works",
    "dials-channel-parity",
    "proposals-legal",
    "attach-vocabularies-told",
    "advance-unknown-node",
    "channel-other-plane",
    "channel-closed-ones",
    "flood-beyond",
)


def query_adapter(requests: list[dict[str, Any]]) -> list[Answer]:
    """Send test vector requests to the drafter's conformance adapter, and return its responses."""
    lines = "".join(json.dumps({"id": 1, **request}) + "\n" for request in requests)
    done = subprocess.run(command("door.mjs"), input=lines.encode(), capture_output=True, check=True)
    return [read_answer(line, 1) for line in done.stdout.splitlines(keepends=True)]


def applies(case: Case) -> bool:
    """TLS is handled by the bridge here and by the browser in a tab. A guest has no placement, cache or images."""
    excluded = case.clauses[0].startswith(("T-", "RC-", "PL-", "RT-")) or case.id == "drafter/images"
    return not excluded and case.id.partition("/")[2] not in CERTIFICATE_CASES + DUPLICATE_LINK_CASES + HISTORY_CASES


@pytest.mark.parametrize(
    ("max_length", "min_count"),
    [(5000, 1300), pytest.param(1 << 30, 1446, marks=pytest.mark.slow)],
    ids=["short", "all"],
)
def test_the_vectors_that_concern_a_drafter(max_length: int, min_count: int) -> None:
    every = [each for name in vectors.files() for each in vectors.load(name)]
    selected = [each for each in every if each["request"].get("function") in (None, *DRAFTER_FUNCTIONS)]
    selected = [each for each in selected if len(str(each["request"])) <= max_length]
    answered = zip(selected, query_adapter([each["request"] for each in selected]), strict=True)
    supported = [(each, found) for each, found in answered if found.unsupported is None]
    assert {each["id"]: wrong for each, found in supported if (wrong := difference(each, found))} == {}
    assert len(supported) >= min_count


@pytest.mark.parametrize("names", [QUICK_CASE_IDS, pytest.param((), marks=pytest.mark.slow)], ids=["some", "all"])
def test_the_live_cases_of_a_drafter(names: tuple[str, ...]) -> None:
    cases = [case for case in cases_of(Role.DRAFTER, *names) if applies(case)]
    with ExecAdapter(command("door.mjs")) as adapter:
        results = Runner(adapter, Options(seed=1, jobs=8, patience=3.0)).run(cases)
    assert len(results) == len(cases) >= max(len(names), 1)
    assert {result.case.id: result.outcome for result in results if result.outcome.verdict is not Verdict.PASS} == {}


# ---------------------------------------------------------------- random input


def random_item(rng: random.Random, depth: int = 4) -> Any:
    kind = rng.randrange(5 if depth else 3)
    if kind == 0:
        return min(max((1 << rng.choice((0, 4, 8, 16, 32, 53, 64))) + rng.randint(-9, 9), 0), cbor.U64_MAX)
    if kind == 1:
        return rng.randbytes(rng.choice((0, 3, 24)))
    if kind == 2:
        return "".join(rng.choices("a\0é\ud7ff\ufeff\U0010ffff", k=rng.randrange(5)))
    if kind == 3:
        return [random_item(rng, depth - 1) for _ in range(rng.randrange(4))]
    keys = sorted(rng.sample((0, 1, 23, 24, 256, 1 << 53, (1 << 53) + 1, cbor.U64_MAX), rng.randrange(4)))
    return {key: random_item(rng, depth - 1) for key in keys}


def damaged(rng: random.Random, data: bytes) -> str:
    """Return the data in hexadecimal, with up to a few bytes changed, inserted or deleted."""
    for _ in range(rng.choice((0, 1, 1, 2))):
        at = rng.randrange(len(data) + 1)
        data = data[:at] + rng.randbytes(rng.choice((0, 1, 1))) + data[at + rng.choice((0, 1, 1)) :]
    return data.hex()


def random_request(rng: random.Random, layer: str, messages: list[bytes]) -> dict[str, Any]:
    if layer == "cbor":
        return {"bytes": damaged(rng, cbor.encode(random_item(rng)))}
    if layer == "frame":
        frames = [encode_frame(rng.randrange(256), rng.getrandbits(32), rng.randbytes(size)) for size in (0, 9, 40)]
        stream = damaged(rng, b"".join(rng.choices(frames, k=3)))
        return {"bytes": stream, "max_payload": rng.choice((39, 40, 1 << 16)), "end": False, "cut": rng.randint(1, 60)}
    frame = rng.choice(messages)
    return {"bytes": encode_frame(frame[3], 2, bytes.fromhex(damaged(rng, frame[8:]))).hex()}


@pytest.mark.parametrize("count", [1000, pytest.param(30_000, marks=pytest.mark.campaign)])
@pytest.mark.parametrize("layer", ["cbor", "frame", "message"])
def test_random_bytes_parse_as_in_the_reference(layer: str, count: int) -> None:
    rng = random.Random(count)
    written = [each for each in vectors.load("messages") if each["request"].get("type") in PARSED_MESSAGES]
    messages = [bytes.fromhex(each["expect"]["ok"]["bytes"]) for each in written]
    requests = [{"verb": "decode", "layer": layer, **random_request(rng, layer, messages)} for _ in range(count)]
    verdicts: Counter[bool] = Counter()
    for request, found in zip(requests, query_adapter(requests), strict=True):
        wanted = call_example(request)
        assert str(found.refusal) == str(wanted.refusal), request
        assert wanted.ok is None or differs(wanted.ok, found.ok) is None, request
        verdicts[wanted.ok is None] += 1
    assert min(verdicts[True], verdicts[False]) > count / 10
