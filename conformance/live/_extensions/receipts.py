"""Cases for signed output (S-24, V-24): verifiers sign their tokens, and leaders send clients the signatures."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import trio
from cryptography.hazmat.primitives.serialization import Encoding

from conformance.live._kit.client import open_stream, run_stream, solo_session
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.serving import expect_accepted, serve
from conformance.live._kit.leader.verifying import Assignment, assign, next_follow
from conformance.live._kit.lies import refuse_verdict
from conformance.live._kit.refusals import Refusal, refusals
from conformance.live._kit.register import Recovery, live_case
from conformance.live._kit.sessions import Model, Session
from conformance.live._kit.verifier import MockVerifier, mock_verifier
from conformance.verdict import Failed
from dsdproto.identity import RECEIPT_CONTEXT, sign, verify
from dsdproto.registry import ErrorCode, Feature, Role
from dsdproto.wire.messages import Assign, Assigned, Followed, Stretch, Verdict, Verify

# Features 1, 3 and 5 are TREES, SCORES and ORIGINS.
WITH_FEATURE: dict[str, Any] = {"features": (1, 3, 5, int(Feature.FOLLOWERS), int(Feature.RECEIPTS))}  # HELLO options.
NEEDS = ("RECEIPTS",)  # Features that the node must support.
SIGNED_AT = 1_700_000_000  # An arbitrary Unix time for the mocks' signatures.


def payload(session: Session, start: int, tokens: tuple[int, ...], signed_at: int) -> bytes:
    """Return the bytes to sign for a session whose prefix has reached ``tokens`` (clause V-24)."""
    digests = session.digests(tokens)
    numbers = start.to_bytes(8, "big") + len(tokens).to_bytes(8, "big")
    return digests[0] + session.model.profile + numbers + digests[-1] + signed_at.to_bytes(8, "big")


# ---------------------------------------------------------------- verifiers


async def _signed_round(work: Assignment, start: int, drafts: tuple[int, ...] = ()) -> Verdict:
    """Run one round and check the verdict's signature."""
    verdict, certificate = await work.ask(drafts), work.peer.certificate  # Run one VERIFY round and check its verdict.
    if verdict.signed_at is None or verdict.signature is None:
        raise Failed("V-24", "VERDICT lacks the requested `signature` or `signed_at`", "both fields", verdict)
    message = payload(work.session, start, work.session.tokens, verdict.signed_at)
    if not verify(certificate.public_key(), RECEIPT_CONTEXT, message, verdict.signature):  # type: ignore[arg-type]
        problem = "`signature` does not cover the verified tokens"
        raise Failed("V-24", problem, (start, message), verdict.signature, fields="start payload")
    return verdict


async def _assign_with_receipt(t: LiveHarness, **contract: Any) -> Assignment:
    peer = await t.connect(Role.LEADER, **WITH_FEATURE)
    work = await assign(peer, await t.session(**contract), receipt=1)
    expected = peer.certificate.public_bytes(Encoding.DER)
    t.trial.expect("V-24", "`certificate` of ASSIGNED is not the verifier's own", expected, work.answer.certificate)
    return work


@live_case("verifier/receipt", "Each verdict is signed, for all that was verified so far", "V-24", "N-6", needs=NEEDS)
async def signed(t: LiveHarness) -> None:
    assignment = await _assign_with_receipt(t, max_tokens=20)
    start = assignment.session.position
    # Submit two correct draft tokens per round until the stream ends.
    while (await _signed_round(assignment, start, assignment.session.ahead(2))).finish is None:
        continue
    plain = await assign(assignment.peer, await t.session(max_tokens=3))
    verdict = await plain.ask()
    problem = "an unrequested signature"
    t.trial.expect("V-24", problem, (None, None), (verdict.signed_at, verdict.signature), fields="signed_at signature")


@live_case("verifier/receipt-after-others", "A verifier does not sign tokens that another verifier produced", "V-24",
           "V-14", needs=(*NEEDS, "FOLLOWERS"))  # fmt: skip
async def after_others(t: LiveHarness) -> None:
    assignment = await _assign_with_receipt(t, max_tokens=20)
    session = assignment.session
    await _signed_round(assignment, session.position)
    # Append three tokens as if another verifier had produced them. The signed range must restart after them.
    await assignment.peer.send(next_follow(assignment, 3), assignment.channel)
    await assignment.peer.expect(Followed, assignment.channel, "V-15")
    start = session.position
    await _signed_round(assignment, start)
    await _signed_round(assignment, start, session.ahead(2))


# ---------------------------------------------------------------- leaders


class Signer:
    """A mock verifier that signs its verdicts, and disconnects in round ``last``."""

    def __init__(self, t: LiveHarness, model: Model, last: int = 1 << 30) -> None:
        self.t, self.model, self.last = t, model, last
        self.identity = t.identity("signer")
        self.certificate = self.identity.certificate.public_bytes(Encoding.DER)
        self.start: int | None = None
        self.said: Stretch | None = None
        """Its latest signature, as the entry that the leader must put in the client's receipt."""

    async def come(self) -> MockVerifier:
        """Connect to the leader, with hooks that answer ASSIGN and VERIFY."""
        connect = {"identity": self.identity, **WITH_FEATURE}
        return await mock_verifier(self.t, self.model, twist=self.answer, take=self.take, connect=connect)

    async def take(self, assign: Assign) -> Assigned:
        """Answer ASSIGN, with the certificate if a receipt is requested."""
        return Assigned(
            model=self.model.name,
            profile=self.model.profile,
            profile_text=self.model.profile_text,
            max_nodes=7,
            max_context=4096,
            certificate=self.certificate if assign.receipt else None,
        )

    async def answer(
        self, hand: MockVerifier, channel: int, session: Session, request: Verify, right: Verdict
    ) -> Verdict | None:
        """Sign the correct verdict, or disconnect if this is the last round."""
        await trio.sleep(0.01)
        if request.round == self.last:
            await hand.peer.hang_up()
            return None
        if self.start is None:
            self.start = session.position
        parents = None if request.parents is None else tuple(request.parents)
        tokens = session.tokens + session.walk(request.tokens, parents).tokens
        signature = sign(self.identity.key, RECEIPT_CONTEXT, payload(session, self.start, tokens, SIGNED_AT))
        self.said = Stretch(
            certificate=self.certificate, position=len(tokens), signed_at=SIGNED_AT, signature=signature
        )
        return replace(right, signed_at=SIGNED_AT, signature=signature)


@live_case("leader/receipt", "END has each verifier's last signature, even from one that died", "S-24", "L-4",
           needs=NEEDS)  # fmt: skip
async def signatures_are_forwarded(t: LiveHarness) -> None:
    model = t.own_model()
    first, second = Signer(t, model, last=4), Signer(t, model)
    old = await mock_verifier(t, model, connect={"name": "old-verifier"})
    verifier = await first.come()
    stream = await open_stream(t, solo_session(t, max_tokens=20), receipt=1, **WITH_FEATURE)
    await stream.start()
    await verifier.peer.over("L-4")  # Wait for the connection to close.
    await second.come()
    end = await stream.finish()
    problem = "END's `receipt` differs from what verifiers signed"
    t.trial.expect("S-24", problem, (first.said, second.said), end.receipt, fields="first second")
    t.trial.expect("S-24", "a session needing signed output went to a verifier without RECEIPTS", [], old.assigns)


@live_case("leader/receipt-no-verifier", "Where no verifier signs, OPEN is refused", "S-24", "E-3", needs=NEEDS,
           bracket=True)  # fmt: skip
async def nobody_signs(t: LiveHarness) -> None:
    await mock_verifier(t, t.own_model())
    stream = await open_stream(t, solo_session(t), receipt=1, **WITH_FEATURE)
    await stream.peer.refused(stream.channel, "S-24", ErrorCode.PARAMETERS_UNSUPPORTED)
    await run_stream(t, solo_session(t, max_tokens=3), peer=stream.peer)


refusals(refuse_verdict, "leader/verdict-", also="L-4 L-9 S-17", needs=NEEDS, bracket=True, hello=WITH_FEATURE,
         repeat=[Recovery.REASSIGNMENT], rows=[
    Refusal("signed-unasked", "An unrequested signature is refused", "S-24",
            lambda v, s, r: replace(v, signed_at=SIGNED_AT, signature=b"\1"), ErrorCode.VERDICT_INVALID),
])  # fmt: skip


# ---------------------------------------------------------------- clients


@live_case("client/receipt-unasked", "An unrequested receipt affects no other session", "E-3", needs=NEEDS)
async def unrequested_receipt(t: LiveHarness) -> None:
    """END closes its channel, so the client's reaction is not observable there."""
    # A mock leader that has received the client's OPEN.
    other, server = await serve(t, **WITH_FEATURE), await serve(t, **WITH_FEATURE)
    await other.start()
    await server.start()
    await server.send(len(server.stream))
    receipt_entry = Stretch(
        certificate=t.identity("signer").certificate.public_bytes(Encoding.DER),
        position=server.session.position,
        signed_at=SIGNED_AT,
        signature=b"\1",
    )
    # Deliberately invalid, so exempt from the suite's own checks.
    await server.say(server.end_of(receipt=(receipt_entry,)), wild=True)
    await server.peer.alive("E-3")
    await other.send_all()
    await expect_accepted(other)
