"""Drafting from response history: what a drafter stores, isolation between domains, expiry and client opt-in."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsdpmodels.base import Candidates
from dsdproto import _testing
from dsdproto.effects import Compute, Computed, Event, LinkUp, Received, Send, SetTimer, TimerFired
from dsdproto.policy._response_history import MAX_OWNER_TOKENS, MAX_OWNERS, RESPONSE_TTL_S, ResponseHistory
from dsdproto.policy.acceptance import AcceptanceEstimator
from dsdproto.registry import Feature, Role
from dsdproto.roles.drafter import FORGET, Drafter, DrafterConfig
from dsdproto.wire.messages import Advance, Attach, Detach, Propose
from reference_nodes.cli.main import main
from reference_nodes.http import HttpOptions, serve_http
from reference_nodes.node import open_node
from reference_nodes.runtime.history_bias import BEGIN, MAX_MATCH_TOKENS, HistoryBias
from reference_nodes.runtime.offers import load_drafter
from tests.support.live_nodes import TARGET, LiveCluster, drafter, in_trio

SEED = 5
OUR_DOMAIN, OTHER_DOMAIN = b"o" * 32, b"t" * 32
LEADER_LINK, OTHER_LEADER_LINK = 1, 2


def random_response(number: int) -> tuple[int, ...]:
    return tuple(random.Random(SEED + number).sample(range(4, 250), 20))


class DrafterHarness:
    """A test-model drafter with two leaders, on a manual clock."""

    def __init__(self, model: str = drafter(1)) -> None:
        self._loaded = load_drafter(model, TARGET)
        self.drafter, self.now, self._channel = Drafter(DrafterConfig(self._loaded.offer)), 0.0, 0
        self.done: list[Any] = []
        """messages and work"""
        self.timers: dict[Any, float] = {}
        for link in (LEADER_LINK, OTHER_LEADER_LINK):
            self.handle(LinkUp(link, _testing.hello(f"leader {link}", [Role.LEADER], []), frozenset(Feature), False))

    def handle(self, first: Event) -> None:
        events = deque([first])
        while events:
            for effect in self.drafter.handle(events.popleft(), self.now):
                if isinstance(effect, Compute):
                    self.done += [replace(item, session=None) for item in effect.work.expand]
                    events.append(Computed(effect.job, replace(self._loaded.executor.run(effect.work), seconds=0.01)))
                elif isinstance(effect, Send):
                    self.done.append(effect.message)
                elif isinstance(effect, SetTimer):
                    self.timers[effect.key] = effect.at

    def session(self, domain: bytes | None, answer: Sequence[int], link: int = LEADER_LINK) -> list[Any]:
        """Return the drafter's jobs and messages for a session whose target generates ``answer`` token by token."""
        offer, self.done, self._channel = self._loaded.offer, [], self._channel + 2
        contract = _testing.contract((1, 2, 3), 100, (offer.vocabulary_size, offer.vocabulary_digest))
        attach = Attach(session=bytes(16), contract=contract, committed=(), credit=8, window=1, width=1, domain=domain)
        steps = [Advance(position=4 + at, ref=0, tokens=(token,)) for at, token in enumerate(answer)]
        for message in (attach, *steps, Detach(reason=0)):
            self.handle(Received(link, self._channel, message))
        return self.done

    def count_hits(self, domain: bytes | None, answer: Sequence[int], link: int = LEADER_LINK) -> int:
        """Return how many tokens of ``answer`` are proposed at the right position."""
        proposals = [each for each in self.session(domain, answer, link) if isinstance(each, Propose)]
        proposed = {(each.position - 3 + at, token) for each in proposals for at, token in enumerate(each.tokens)}
        return len(proposed & set(enumerate(answer)))


# ---------------------------------------------------------------- isolation


def test_history_is_isolated_by_leader_and_domain() -> None:
    harness = DrafterHarness()
    for _ in range(12):
        harness.session(OUR_DOMAIN, random_response(0))
        harness.session(None, random_response(1))
    assert harness.count_hits(OUR_DOMAIN, random_response(0)) >= 12, f"seed {SEED}"
    others = (
        harness.count_hits(OTHER_DOMAIN, random_response(0)),
        harness.count_hits(None, random_response(0)),
        harness.count_hits(OUR_DOMAIN, random_response(0), OTHER_LEADER_LINK),
    )
    assert max(*others, harness.count_hits(None, random_response(1))) <= 2, f"seed {SEED}"


@pytest.mark.parametrize("answer", [random_response(0), (7, 8, 9, 7, 8, 10, 7, 8, 11, 7, 8, 12, 7, 8, 13)])
def test_a_lookup_drafts_from_memory_where_it_finds_nothing_or_a_shorter_match(answer: tuple[int, ...]) -> None:
    harness = DrafterHarness("ngram")
    assert harness.count_hits(OUR_DOMAIN, answer) < len(answer) / 2
    assert harness.count_hits(OUR_DOMAIN, answer) >= len(answer) - 1, f"seed {SEED}"
    assert harness.count_hits(OTHER_DOMAIN, answer) < len(answer) / 2


def test_domains_are_isolated() -> None:
    """Jobs are the model's only input, so equal jobs take equal time."""

    def ours(*theirs: Sequence[int]) -> list[Any]:
        harness = DrafterHarness()
        harness.session(OUR_DOMAIN, random_response(0)[:10])
        for answer in theirs:
            harness.session(OTHER_DOMAIN, answer)
            harness.session(OUR_DOMAIN, answer, OTHER_LEADER_LINK)
        return harness.session(OUR_DOMAIN, random_response(0))

    assert (
        ours()
        == ours(random_response(0), random_response(0), random_response(0))
        == ours(random_response(1), random_response(2) * 4)
    )


def test_responses_expire_while_idle() -> None:
    harness = DrafterHarness()
    harness.session(OUR_DOMAIN, random_response(0))
    harness.now = 10.0
    harness.session(OUR_DOMAIN, random_response(1))
    for left in ([random_response(1)], []):
        harness.now = harness.timers.pop(FORGET)
        harness.handle(TimerFired(FORGET))
        assert [answer for store in harness.drafter.remembered.shelves.values() for _, answer in store.answers] == left
    assert (
        harness.now == 10.0 + RESPONSE_TTL_S and FORGET not in harness.timers and not harness.drafter.remembered.shelves
    )


def test_eviction_is_oldest_first_and_fair_between_owners() -> None:
    history, scores = ResponseHistory(), AcceptanceEstimator()
    owners = [(b"\1" * (number // 2), bytes([number])) for number in range(MAX_OWNERS + 1)]
    for number, owner in enumerate(owners):
        history.keep(owner, (number,), scores, 0.0)
    assert list(history.shelves) == owners[:MAX_OWNERS]
    for token, size in ((1, MAX_OWNER_TOKENS // 2), (2, MAX_OWNER_TOKENS // 2), (3, 2)):
        history.keep((b"", b"\0"), (token,) * size, scores, 0.0)
    assert [answer[0] for _, answer in history.shelves[b"", b"\0"].answers] == [2, 3]
    history.keep((b"", b"\1"), (7,) * 2 * MAX_OWNER_TOKENS, scores, 0.0)
    assert [len(answer) for _, answer in history.shelves[b"", b"\1"].answers] == [MAX_OWNER_TOKENS]


# ---------------------------------------------------------------- the votes

TEXTS = st.lists(st.integers(0, 3), max_size=2 * MAX_MATCH_TOKENS)


@given(st.lists(TEXTS, min_size=1, max_size=4), TEXTS, st.booleans())
def test_history_bias_ranks_tokens_by_match_weight(answers: list[list[int]], answer: list[int], some: bool) -> None:
    votes, context = np.zeros(5), [BEGIN, *answer]
    for text in ([BEGIN, *earlier] for earlier in answers):
        for at in range(1, len(text)):
            ends = range(1, min(at, len(context), MAX_MATCH_TOKENS) + 1)
            votes[text[at]] += max((n for n in ends if text[at - n : at] == context[-n:]), default=0) ** 2
    found = Candidates(np.arange(5, dtype=np.int32) if some else None, np.zeros(5, np.float32))
    logits = HistoryBias(answers, 5).mixed(answer, found).logits
    assert np.array_equal(np.sign(logits[:, None] - logits), np.sign(votes[:, None] - votes))
    assert not found.logits.any()


def test_history_can_promote_a_new_candidate() -> None:
    found = Candidates(np.array([1, 9], np.int32), np.array([0.0, -1.0], np.float32))
    mixed = HistoryBias([[2, 3, 4, 5, 6]] * 40 + [[2, 3, 4, 5, 77]], 10).mixed([2, 3, 4, 5], found)
    assert mixed.ids is not None and mixed.ids.tolist() == [1, 6, 9] and mixed.logits.argmax() == 1


# ---------------------------------------------------------------- opt-in


@pytest.mark.parametrize(("policy", "num_histories"), [("", 0), ("salted", 2), ("all", 3)])
@in_trio
async def test_owner_controls_whose_responses_are_stored(tmp_path: Path, policy: str, num_histories: int) -> None:
    roles = (Role.CLIENT, Role.LEADER, Role.VERIFIER, Role.DRAFTER)
    async with open_node(LiveCluster.create(tmp_path).config(*roles, draft=drafter(1), remember=policy)) as node:
        server = await node.nursery.start(serve_http, node, HttpOptions(port=0))
        async with httpx.AsyncClient(base_url=server.address, trust_env=False) as client:
            for salt in ({}, {"cache_salt": "one"}, {"cache_salt": "two"}, {}):
                answer = await client.post("/v1/completions", json={"prompt": "Count.", "max_tokens": 9, **salt})
                assert answer.json()["usage"]["completion_tokens"] == 9
        machine = node.host.machine.roles[Role.DRAFTER]
        assert isinstance(machine, Drafter) and len(machine.remembered.shelves) == num_histories
        assert all(len(answer) == 9 for store in machine.remembered.shelves.values() for _, answer in store.answers)


@pytest.mark.parametrize("words", [["up", "--no-http"], ["serve", "--roles", "leader"]])
def test_the_option_needs_http(words: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*words, "--remember", "all", "--home", str(tmp_path)]) != 0
    assert "--remember" in capsys.readouterr().err
