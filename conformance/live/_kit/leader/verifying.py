"""The leader's side of a verify channel: asks, and holds the verdict against the one that TM-1 gives."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import Any

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.peer import Peer
from conformance.live._kit.sessions import Session, Walked
from conformance.verdict import Failed, Skipped, Wrong
from dsdproto.registry import MAX_VERDICT, Role
from dsdproto.wire.messages import Assign, Assigned, Follow, Followed, Release, Verdict, Verify

LONGEST = 1 << 17
Tree = tuple[tuple[int, ...], tuple[int, ...]]
"""tokens, parents"""
ROUNDS = 260
"""More rounds than fit in one byte."""


@dataclass
class Assignment:
    """One session at one verifier, in one channel."""

    peer: Peer
    channel: int
    session: Session
    answer: Assigned
    round: int = 0
    logprobs: int | None = None
    """of ASSIGN"""

    def request(self, tokens: tuple[int, ...] = (), parents: tuple[int, ...] | None = None) -> Verify:
        """The next VERIFY, as it should be."""
        return Verify(
            round=self.round + 1,
            position=self.session.position,
            base=self.session.short,
            tokens=tokens,
            parents=None if parents is None else bytes(parents),
        )

    def fit(self, chain: tuple[int, ...]) -> tuple[int, ...]:
        """Return as much of a chain as the verifier accepts in one VERIFY (clause V-5)."""
        return chain[: self.answer.max_nodes]

    def need_nodes(self, count: int) -> None:
        """Raise Skipped unless the verifier accepts ``count`` draft tokens in one VERIFY."""
        if self.answer.max_nodes < count:
            raise Skipped(f"this case needs a larger `max_nodes` than the verifier's {self.answer.max_nodes}")

    async def ask(
        self,
        tokens: tuple[int, ...] = (),
        parents: tuple[int, ...] | None = None,
        *,
        pieces: int = 0,
        within: float | None = None,
    ) -> Verdict:
        """One round; raises :class:`Failed` where the verdict is not the only right one. Of a tree that is larger than
        the testee takes, the first nodes are asked about."""
        most = self.answer.max_nodes
        tokens, parents = tokens[:most], None if parents is None else parents[:most]
        await self.peer.send(self.request(tokens, parents), self.channel, pieces=pieces)
        return await self.judge(tokens, parents, within=within)

    async def judge(
        self, tokens: tuple[int, ...] = (), parents: tuple[int, ...] | None = None, *, within: float | None = None
    ) -> Verdict:
        """Await the verdict on a VERIFY that is on its way."""
        self.round += 1
        verdict = await self.peer.expect(Verdict, self.channel, "V-10", within=within)
        if not self.session.model.known:
            self.peer.check_channel(self.channel)
        if self.session.predictable:
            wanted = self.session.walk(tokens, parents)
            if not self.session.model.known:
                check_baseline(verdict, wanted, plausible(verdict, self.session, tokens, parents))
        else:
            wanted = plausible(verdict, self.session, tokens, parents)
        if verdict.forced is not None:
            wanted = with_forced(self.session, wanted, verdict)
        check_verdict(verdict, wanted)
        self._check_logprobs(verdict, wanted.tokens)
        self.peer.check_channel(self.channel)
        self.session.extend(wanted.tokens)
        return verdict

    def _check_logprobs(self, verdict: Verdict, tokens: tuple[int, ...]) -> None:
        is_scoring = "continuation" in self.session.asked
        if self.logprobs is not None and verdict.forced is not None and not is_scoring:
            raise Failed("V-23", "VERDICT must not have `forced` when logprobs are requested", "none", verdict.forced)
        if self.session.model.known or self.logprobs is None:
            right = self.session.logprobs(tokens, self.logprobs)
            if verdict.logprobs != right:
                clause = "SC-2" if is_scoring else "V-23"
                raise Failed(clause, "`logprobs` do not match the target's logits", right, verdict.logprobs)
        else:
            right_size = 3 * len(tokens) * (1 + 2 * min(self.logprobs, self.session.model.v))
            if len(verdict.logprobs or b"") != right_size:
                raise Failed("S-23", "`logprobs` has the wrong length", right_size, verdict.logprobs)

    async def release(self) -> None:
        await self.peer.send(Release(), self.channel)


def plausible(
    verdict: Verdict, session: Session, tokens: tuple[int, ...], parents: tuple[int, ...] | None = None
) -> Walked:
    """The path that a verdict names, and what follows from it, for a target that the suite does not have. The referee
    has checked that the verdict is consistent (clause V-6)."""
    paths: list[tuple[int, ...]] = [()]
    for token, parent in zip(tokens, range(len(tokens)) if parents is None else parents):
        paths.append((*paths[parent], token))
    said = (*paths[verdict.accepted], *(() if verdict.token is None else (verdict.token,)))
    prefix = session.tokens + said
    finish, digest = session.finish_at(prefix), session.digest_of(prefix)
    return Walked(verdict.accepted, said, verdict.token, verdict.margin, finish, len(prefix), digest)


def check_baseline(verdict: Verdict, wanted: Walked, got: Walked) -> None:
    """Compare a verdict with what the same verifier said one token a round."""
    if (wanted.tokens, wanted.margin) != (got.tokens, got.margin):
        said = f"the verifier claims bit-exact output, but round {verdict.round} differs from a run without drafts"
        raise Wrong("S-SAMP-13", said, *(f"tokens {w.tokens}, top-2 score gap {w.margin}" for w in (wanted, got)))


def with_forced(session: Session, wanted: Walked, verdict: Verdict) -> Walked:
    """The verdict with what the grammar leaves no choice about behind it (clause V-22)."""
    if verdict.token is None or not session.asked.keys() & {"grammar", "continuation"}:
        said = "VERDICT has grammar-forced tokens (`forced`), but lacks `token` or the session has no grammar"
        raise Failed("V-22", said, "none", verdict.forced)
    tokens = wanted.tokens
    for token in verdict.forced or ():
        prefix = session.tokens + tokens
        allowed = [] if session.finish_at(prefix) is not None else session.legal(prefix)
        if allowed != [token]:
            said = f"`forced` has a token at position {len(prefix)} that is not the only legal one"
            raise Failed("V-22", said, allowed[:5], token)
        tokens = (*tokens, token)
    if len(tokens) > MAX_VERDICT:
        raise Failed("V-22", "a verdict has too many tokens", MAX_VERDICT, len(tokens))
    prefix = session.tokens + tokens
    return replace(
        wanted,
        tokens=tokens,
        finish=session.finish_at(prefix),
        position=len(prefix),
        digest=session.digest_of(prefix),
    )


def check_verdict(verdict: Verdict, wanted: Walked, round_: int = 0) -> None:
    """Every field that the target decides. ``round_`` is ignored: the referee checks clause V-2."""
    finish = None if wanted.finish is None else int(wanted.finish)
    for clause, said, right, got in (
        ("S-SAMP-12", "`accepted` is not the deepest draft that the target chose", wanted.accepted, verdict.accepted),
        ("V-10", "`token` is not the target's own after the accepted path", wanted.own, verdict.token),
        ("V-4", "`digest` is not the hash of the newly verified prefix", wanted.digest[:16], verdict.digest),
        ("S-SAMP-9", "`margin` is not the round's smallest top-2 score gap", wanted.margin, verdict.margin),
        ("S-9", "`finish` is wrong for this position of the stream", finish, verdict.finish),
    ):
        if right != got:
            raise Wrong(clause, said, right, got)


async def assign(peer: Peer, session: Session, *, pieces: int = 0, **more: Any) -> Assignment:
    """Open a verify channel for ``session``; its ``committed`` tokens go along. ``more``: optional fields of ASSIGN."""
    committed = tuple(session.committed)
    message = Assign(session=session.id, contract=session.contract, committed=committed, **more)
    if peer.site is not None:
        await peer.site.limit.reserve(peer)
    channel = await peer.open(message, pieces=pieces)
    answer = await peer.expect(Assigned, channel, "V-1")
    check_assigned(answer, session)
    return Assignment(peer, channel, session, answer, logprobs=more.get("logprobs"))


def check_assigned(answer: Assigned, session: Session) -> None:
    model = session.model
    for clause, said, right, got in (
        ("S-5", "ASSIGNED names another model than the session's", model.name, answer.model),
        ("S-16", "the numeric profile is not that of this model", model.profile, answer.profile),
        (
            "S-16",
            "the text of the numeric profile is not that of this model",
            model.profile_text,
            answer.profile_text,
        ),
        ("S-7", "max_context differs from the offer in HELLO", session.max_context, answer.max_context),
    ):
        if right != got:
            raise Wrong(clause, said, right, got)


async def with_bystander(t: LiveHarness, act: Callable[[Peer], Awaitable[None]]) -> None:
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


def require_short(max_context: int) -> None:
    """Raises Skipped for a context that the suite cannot fill."""
    if max_context > LONGEST:
        raise Skipped(f"max_context is {max_context}; the suite fills contexts of at most {LONGEST} tokens")


def random_tree(rng: random.Random, session: Session, size: int) -> Tree:
    """A tree in random order whose nodes follow the target about half of the time."""
    tokens: list[int] = []
    parents: list[int] = []
    paths: list[tuple[int, ...]] = [()]
    for _ in range(size * 3):
        if len(tokens) == size:
            break
        parent = rng.choice(range(len(paths))) if rng.random() < 0.5 else len(paths) - 1
        prefix = session.tokens + paths[parent]
        token = session.say(prefix) if rng.random() < 0.6 else rng.choice(session.other(prefix, 3))
        if (token, parent) in zip(tokens, parents):
            continue
        tokens.append(token)
        parents.append(parent)
        paths.append((*paths[parent], token))
    return tuple(tokens), tuple(parents)


async def decode(work: Assignment) -> tuple[int, ...]:
    """Plain decoding to the end of the stream."""
    while (await work.ask()).finish is None:
        continue
    return tuple(work.session.committed)


async def expect_followed(peer: Peer, channel: int, position: int) -> None:
    got = await peer.expect(Followed, channel, "V-15")
    if (got.position, got.differs) != (position, None):
        text = "a standby verifier's FOLLOWED has the wrong position, or reports correct tokens as a mismatch"
        raise Failed("V-15", text, (position, None), (got.position, got.differs), fields="position differs")


def next_follow(work: Assignment, count: int) -> Follow:
    """Return FOLLOW with the stream's next ``count`` tokens, and advance the session past them."""
    session = work.session
    message = Follow(position=session.position, base=session.short, tokens=session.ahead(count))
    session.extend(message.tokens)
    return message
