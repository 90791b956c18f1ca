"""The reference nodes pass the conformance suite's live cases (level 3).

Every case runs on nodes that a test adapter starts (``--exec``). A sample also dials a running node (``--dial``).
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from conformance.case import load
from conformance.door.exec import ExecDoor as ExecAdapter
from conformance.reach._listen_addresses import reserve_addresses
from conformance.runner import Options, Result, Runner
from conformance.verdict import Verdict
from conformance.wirelog import Direction
from dsdproto.errors import PeerError
from dsdproto.registry import Role
from dsdproto.wire.codec import decode_message
from dsdproto.wire.frames import FrameDecoder
from dsdproto.wire.schema import SPECS, wire_classes
from tests.suite.node_processes import (
    cases_of,
    faults,
    reference_node,
    run_dial_cases,
    run_exec_cases,
    some_cases,
    third_of_cases,
)

LINK_CASES = (
    "acceptor-speaks-first",
    "dials-and-works",
    "sends-grease",
    "features-unknown",
    "cbor-key-twice",
    "certificate-expired",
    "goodbye",
)
SAMPLE = {
    Role.DRAFTER: ("proposals-legal", "credit-5", "advance-off-path", "advance-unknown-node", "attach-method"),
    Role.LEADER: ("solo-warm", "drafters-mixed", "verdict-digest", "verifier-dies", "drafter-token-outside", "quorum"),
}
"""A few cases of each kind."""
JOIN_FIELDS = {
    ("Join", "client_key"),
    ("Join", "client_proof"),
    ("Join", "certificate"),
    ("Joined", "client_certificate"),
    ("Joined", "addresses"),
}
"""(message, field) pairs that belong to the cluster join cases, which run under separate commands."""
EXAMPLE = [sys.executable, "-m", "conformance.examples.python"]


def never_sent(results: list[Result]) -> set[tuple[str, str]]:
    """Return the optional fields that the suite never sent."""
    optional = {(cls.__name__, each.name) for cls in wire_classes() for each in SPECS[cls].fields if each.optional}
    for result in results:
        for entry in result.wire.entries:
            if entry.direction is Direction.SENT and not entry.door:  # Skip the adapter's control messages.
                optional -= set(_present_fields(entry.data))
    return optional


def _present_fields(data: bytes) -> Iterator[tuple[str, str]]:
    """Yield (record type, field name) for each field that is set in these frames, including nested records."""
    with suppress(PeerError):  # many of the suite's messages are deliberately invalid
        for frame in FrameDecoder(1 << 24).feed(data):
            stack = [decode_message(frame)]
            while stack:
                record = stack.pop()
                for each in SPECS[type(record)].fields if type(record) in SPECS else ():
                    value = getattr(record, each.name)
                    stack += value if isinstance(value, tuple) else [value]
                    if value is not None:
                        yield type(record).__name__, each.name


@some_cases(7, 24)  # `make test` runs every 24th case from index 7, and `make slow` runs all.
def test_reference_nodes_pass_level_3(part: slice) -> None:
    """On a busy machine, a verifier may finish its prefill before it can fetch a KV cache, which ST-6 allows."""
    results = run_exec_cases([*EXAMPLE, "--nodes", "reference_nodes.door"], part=part, stages=True)
    assert [fault for fault in faults(results) if "finished its prefill before it fetched state" not in fault] == []
    counts = Counter(result.outcome.verdict for result in results)
    assert counts[Verdict.PASS] >= len(results) - 6, counts
    if part == slice(None):
        assert counts[Verdict.PASS] > 900, counts
        # Leaders request audits only if configured to (clause L-22).
        audit_fields = {("Followed", "token"), ("Followed", "margin")}
        # A mock verifier may send this only in response to a probe (clause PB-1), and no leader has to send one.
        probe_fields = {("Assigned", "timings")}
        # The test model has no draft head here, so VERIFY cannot request its drafts.
        # The variant "verifier-guessing" covers them.
        others = {("Verify", "guesses"), ("Renewed", "certificate"), ("Passed", "compute_us")}
        others.add(("Manifest", "endpoints"))  # Only level 4 has a mock source of weights.
        # The test model has no image encoder (EN-2 and EN-4 in excused.json).
        encoding = "EncodeRequest", "Encoded", "EmbedRequest", "Vectors"
        encoder_fields = {field for field in never_sent([]) if field[0] in encoding}
        uncovered = never_sent(results) - {*audit_fields, *probe_fields, *encoder_fields, *others, *JOIN_FIELDS}
        assert not uncovered, "no case sends these fields"


@pytest.mark.slow
@pytest.mark.parametrize("role", SAMPLE, ids=lambda role: role.name.lower())
def test_a_sample_through_dial(role: Role, tmp_path: Path) -> None:
    cases = cases_of(role, *LINK_CASES, *SAMPLE[role])
    assert len(cases) == len(LINK_CASES) + len(SAMPLE[role]), "a sampled case was renamed"
    with reserve_addresses(1) as listen, reference_node(role, tmp_path, listen=listen) as dial:
        results = run_dial_cases(dial, role, cases, listen=listen)
    assert faults(results) == []


def test_the_largest_report_has_every_optional_field():
    cases = [each for each in load() if each.id.endswith("/largest-report")]
    with ExecAdapter([sys.executable, "-m", "reference_nodes.door"]) as adapter:
        results = Runner(adapter, Options(seed=1, patience=3.0)).run(cases[:1])
    assert [result.outcome.verdict for result in results] == [Verdict.PASS]
    assert not {record for record, _ in never_sent(results)} & {"PeerReport", "NodeReport", "LocalModel"}


def test_guest_never_receives_another_users_prompt() -> None:
    cases = cases_of(Role.LEADER, "guest-drafts", "guest-and-others", "guest-late")
    with ExecAdapter([sys.executable, "-m", "reference_nodes.door"]) as adapter:
        results = Runner(adapter, Options(seed=1, patience=3.0)).run(cases)
    assert faults(results) == [] and [result.outcome.verdict for result in results] == [Verdict.PASS] * 3


@third_of_cases(0)
def test_example_alone_passes_level_3(part: slice) -> None:
    """The example implementation has its own networking and storage, on asyncio. It lacks some extensions."""
    features = [f"feature {name}" for name in ("STATE", "ROLES", "PLACEMENT", "WEIGHTS", "CLEARING")]
    unsupported = (*features, "accepts no WebSocket", "support welcome", "UNSUPPORTED verifier/images")
    found = faults(run_exec_cases(EXAMPLE, part=part))
    assert [fault for fault in found if not any(each in fault for each in unsupported)] == []
