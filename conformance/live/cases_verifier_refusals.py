"""Section 11 as a verifier has to defend it: each ASSIGN that is refused ends one session and nothing else."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

from conformance.live._refusal_tables import Refusal, in_contract, invalid_token, refusals
from conformance.live._session_helpers import live_case
from conformance.live.cases_verifier import require_short
from conformance.live.peer import Peer
from conformance.live.sessions import Session
from conformance.live.testee import LiveTestee
from conformance.live.verifying import assign
from conformance.verdict import Failed
from dsdproto.registry import ErrorCode, MessageType, Role
from dsdproto.wire import cbor
from dsdproto.wire.codec import encode_payload
from dsdproto.wire.messages import Assign

ELSEWHERE = "tm-1:v=8,s=99"
"""A target that the testee has not got."""


async def with_bystander(t: LiveTestee, act: Callable[[Peer], Awaitable[None]]) -> None:
    """``act`` on a link where another session is at work, which must not notice (clauses E-3, L-7)."""
    peer = await t.connect(Role.LEADER)
    bystander = await assign(peer, await t.session(max_tokens=30))
    await bystander.ask()
    await act(peer)
    try:
        await bystander.ask(bystander.session.drafts(2))
        await bystander.ask()
    except Failed as failed:
        raise failed.restated("E-3", "the refusal affects an unrelated session") from failed


def assign_of(session: Session, **changes: Any) -> Assign:
    return Assign(session=session.id, contract=session.contract, committed=tuple(session.committed), **changes)


async def _refuse_assign(t: LiveTestee, row: Refusal, *, asked: str | None = None) -> None:
    """ASSIGN of a contract that differs from a good one as the row says; a callable is given the node's model."""
    tm1 = await t.model()
    changes = {key: value(tm1) if callable(value) else value for key, value in row.invalid.items()}
    committed = changes.pop("committed", ())
    session = await t.session(**changes)
    session.extend(committed)

    async def act(peer: Peer) -> None:
        channel = await peer.open(assign_of(session, model=asked))
        await peer.refused(channel, row.clause, *row.codes)

    await with_bystander(t, act)


refusals(_refuse_assign, "verifier/assign-", also="E-3", bracket=True, rows=[
    Refusal("vocabulary-digest", "Another vocabulary is refused", "S-3", {"vocabulary_digest": bytes(32)},
            ErrorCode.VOCABULARY_MISMATCH),
    Refusal("vocabulary-size", "A vocabulary of another size is refused", "S-3",
            {"vocabulary_size": lambda model: model.v + 4}, ErrorCode.VOCABULARY_MISMATCH),
    Refusal("method", "A method that is reserved is refused", "S-4", {"method": 2}, ErrorCode.METHOD_UNSUPPORTED),
    Refusal("method-odd", "An unknown odd method is refused as well", "S-4", {"method": 0xC001},
            ErrorCode.METHOD_UNSUPPORTED),
    Refusal("model", "ASSIGN that names an unavailable model is refused", "S-5", {"model": ""},
            ErrorCode.MODEL_UNAVAILABLE, asked=ELSEWHERE),
    Refusal("two-models", "ASSIGN that names another model than its contract is refused", "S-5", {},
            ErrorCode.MODEL_UNAVAILABLE, asked=ELSEWHERE),
    Refusal("profile", "Another numeric profile is refused", "S-6", {"profile": bytes(31) + b"\1"},
            ErrorCode.PROFILE_MISMATCH),
    Refusal("ended-by-length", "A prefix that has ended already is refused: length", "V-9 S-9",
            {"max_tokens": 3, "committed": (4, 5, 6)}, ErrorCode.CONTRACT_INVALID),
    Refusal("ended-by-stop", "A prefix that has ended already is refused: stop token", "V-9 S-9",
            {"stop_tokens": (6,), "committed": (4, 5, 6)}, ErrorCode.CONTRACT_INVALID),
])  # fmt: skip


async def _refuse_contract_model(t: LiveTestee, row: Refusal, *, named_well: bool) -> None:
    """The contract's own model is one that is not there, whatever ASSIGN names besides."""
    session = await t.session()
    good = session.model.name if named_well else None
    session.contract = replace(session.contract, model=row.invalid)

    async def act(peer: Peer) -> None:
        channel = await peer.open(assign_of(session, model=good))
        await peer.refused(channel, "S-5", ErrorCode.MODEL_UNAVAILABLE)

    await with_bystander(t, act)


refusals(_refuse_contract_model, "verifier/", also="E-3", bracket=True, rows=[
    Refusal("assign-other-model", "A contract for an unavailable model is refused", "S-5", ELSEWHERE, named_well=False),
    Refusal("assign-other-model-and-good-one",
            "A contract for an unavailable model is refused, even if ASSIGN names an available one", "S-5", ELSEWHERE,
            named_well=True),
])  # fmt: skip


@live_case("verifier/assign-context-too-long", "A prefix that fills the context is refused", "S-7", "E-3", bracket=True)
async def assign_context_too_long(t: LiveTestee) -> None:
    limit, model = await t.max_context(), await t.model()
    require_short(limit)
    session = await t.session(prompt=tuple(t.rng.randrange(4, model.v) for _ in range(limit)), max_tokens=5)

    async def act(peer: Peer) -> None:
        channel = await peer.open(assign_of(session))
        await peer.refused(channel, "S-7", ErrorCode.CONTEXT_TOO_LONG)

    await with_bystander(t, act)


async def _refuse_assign_field(t: LiveTestee, row: Refusal) -> None:
    """ASSIGN whose map was changed by hand: MESSAGE_INVALID, session scope (clause E-2)."""
    session = await t.session()

    async def act(peer: Peer) -> None:
        item = cbor.decode(encode_payload(assign_of(session)))
        row.invalid(item, session)
        channel = peer.channel()
        await peer.frame(
            int(MessageType.ASSIGN), channel, cbor.encode(dict(sorted(item.items()))), f"violates {row.clause}"
        )
        await peer.refused(channel, row.clause, ErrorCode.MESSAGE_INVALID)

    await with_bystander(t, act)


def _sampling(key: int, value: Any) -> Callable[[dict[int, Any], Session], None]:
    def spoil(item: dict[int, Any], _: Session) -> None:
        item[2] = {**item[2], 2: dict(sorted({**item[2][2], key: value}.items()))}

    return spoil


refusals(_refuse_assign_field, "verifier/assign-", also="E-2 E-3", bracket=True, rows=[
    Refusal("contract-odd-key", "A contract with an unknown odd key is refused: its digest would differ", "S-12",
            lambda i, s: in_contract(i, 63, 0)),
    Refusal("contract-even-key", "A contract with an unknown even key is refused", "S-12",
            lambda i, s: in_contract(i, 64, b"")),
    Refusal("sampling-odd-key", "Sampling parameters with an unknown odd key are refused", "S-12", _sampling(7, 1)),
    Refusal("prompt-empty", "An empty prompt is refused", "R-5", lambda i, s: in_contract(i, 1, b"")),
    Refusal("prompt-outside", "A prompt with an id outside the vocabulary is refused", "R-7",
            lambda i, s: in_contract(i, 1, invalid_token(s))),
    Refusal("stop-outside", "A stop token outside the vocabulary is refused", "R-7",
            lambda i, s: in_contract(i, 4, invalid_token(s))),
    Refusal("committed-outside", "A committed token outside the vocabulary is refused", "R-7",
            lambda i, s: i.update({3: invalid_token(s)})),
    Refusal("stop-descends", "Stop tokens that do not ascend are refused", "R-6",
            lambda i, s: in_contract(i, 4, bytes.fromhex("000006000005"))),
    Refusal("stop-twice", "A stop token that is named twice is refused", "R-6",
            lambda i, s: in_contract(i, 4, bytes.fromhex("000006000006"))),
    Refusal("token-string", "A token string whose length is not a multiple of three is refused", "B-9",
            lambda i, s: in_contract(i, 1, b"\0\0\x05\0")),
    Refusal("top-p-zero", "top_p 0 is out of bounds", "R-5", _sampling(4, 0)),
    Refusal("no-contract", "ASSIGN without a contract is refused", "R-4", lambda i, s: i.pop(2)),
    Refusal("session-id", "A session id of 15 bytes is refused", "R-5", lambda item, _: item.update({1: bytes(15)})),
])  # fmt: skip
