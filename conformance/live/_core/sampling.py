"""Sections 17 and 18: sampling, and the test model."""

from __future__ import annotations

from dataclasses import replace

from conformance.case import Rung as SuiteLevel
from conformance.case import case
from conformance.live._kit.client import run_stream, solo_session
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.verifying import assign, decode
from conformance.live._kit.lies import run_with_verifiers
from conformance.live._kit.register import live_case
from conformance.live._kit.sessions import Model, NotTestModel, Session, make_session
from conformance.live._kit.verifier import MockVerifier, mock_verifier
from conformance.verdict import Failed
from dsdproto.registry import Feature, Role
from dsdproto.wire.messages import Verdict, Verify


async def _canonical_names(t: LiveHarness) -> None:
    for offer in (await t.hello()).models:
        try:
            Model.parse(offer.name)
        except NotTestModel:
            if offer.name.partition(":")[0] == "tm-1":
                reason = "HELLO lists the test model TM-1 under a name that is not in canonical form"
                raise Failed("S-TM1-5", reason, "keys in the order v, s, e, a, d", offer.name) from None


for _role in (Role.VERIFIER, Role.DRAFTER):
    _id, _title = f"{_role.name.lower()}/canonical-name", "TM-1 is offered by its canonical name"
    case(_id, _title, clauses=("S-TM1-5",), rung=SuiteLevel.LIVE, role=_role)(_canonical_names)


@live_case("verifier/greedy", "Temperature 0, no drafts: the stream of the target, to its end", "S-SAMP-3", "V-10",
           "S-9", "S-TM1-3")  # fmt: skip
async def greedy(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    await decode(await assign(peer, await t.session(temperature=0)))


@live_case("verifier/warm", "Temperature above 0, no drafts: the coupled choice, token by token", "S-SAMP-7", "S-RNG-2",
           "V-10", "S-SAMP-1", "S-RNG-3")  # fmt: skip
async def warm(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    for temperature in (1, 13107, 65536, 200_000, (1 << 32) - 1):
        await decode(await assign(peer, await t.session(temperature=temperature, max_tokens=8)))


@live_case("verifier/top-k-and-top-p", "top-k, then top-p, then noise", "S-SAMP-7", "S-SAMP-1")
async def top_k_and_top_p(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    for top_k, top_p in (
        (1, 65536),
        (2, 65536),
        (3, 40000),
        (0, 1),
        (0, 20000),
        (0, 65535),
        (4, 60000),
        (1 << 24, 30000),
    ):
        session = await t.session(top_k=top_k, top_p=top_p, temperature=90_000, max_tokens=6)
        await decode(await assign(peer, session))


@live_case("verifier/seeds", "All 64 bits of the seed count", "S-RNG-2", "S-SAMP-1")
async def seeds(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    for seed in (0, 1, 1 << 32, (1 << 64) - 1, 1 << 63):
        await decode(await assign(peer, await t.session(seed=seed, max_tokens=5)))


@live_case("verifier/runner-up", "A draft of the target's second choice is not accepted", "S-SAMP-12", "S-SAMP-9",
           "V-10")  # fmt: skip
async def runner_up(t: LiveHarness) -> None:
    """Draft the candidates that the target does not pick: all as siblings, or without TREES only the likeliest."""
    peer = await t.connect()
    for temperature in (0, 1 << 20):
        work = await assign(peer, await t.session(max_tokens=40, temperature=temperature))
        session = work.session
        for _ in range(16):
            logits, chosen = session.model.row(session.tokens), session.say(session.tokens)
            others = tuple(sorted(logits.keys() - {chosen}, key=logits.__getitem__, reverse=True))
            await (work.ask(others, (0,) * len(others)) if Feature.TREES in peer.features else work.ask(others[:1]))
        await work.release()


@live_case("leader/token-zero", "Token 0 is valid, and ends a stream only as a stop token", "S-TM1-5", "V-6", "S-9")
async def token_zero(t: LiveHarness) -> None:
    model = replace(t.own_model(), e=65536)  # The end-of-stream token always has the highest logit.
    mock = await mock_verifier(t, model)
    for stop_tokens in ((), (0,)):
        await run_stream(t, make_session(t.rng, model, max_tokens=3, temperature=0, stop_tokens=stop_tokens))
    t.trial.expect("V-6", "a correct verdict is refused", [], mock.errors)


@live_case("leader/margins-decide-nothing", "The smallest and the largest margin change no stream", "S-SAMP-9", "S-17")
async def margins(t: LiveHarness) -> None:
    async def on_verify(
        mock: MockVerifier, channel: int, session: Session, request: Verify, correct: Verdict
    ) -> Verdict:
        return replace(correct, margin=(0, (1 << 32) - 1)[request.round % 2])

    (mock,) = await run_with_verifiers(t, solo_session(t, max_tokens=6), [{"twist": on_verify}])
    t.trial.expect("S-SAMP-9", "a verdict is refused for its margin", [], mock.errors)
