"""A leader's ballot, its record of one view's promises and votes (clauses Q-30 to Q-35, Q-39).

The tests cover log adoption, vote counting and catch-up messages.
"""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dsdproto.commit.ballot import Ballot
from dsdproto.commit.quorum import majority
from dsdproto.errors import PeerError
from dsdproto.registry import ErrorCode
from dsdproto.session import chain_of
from dsdproto.wire.messages import Enlisted, Vote
from tests.support.commit_cases import CONTRACT, GROUP, PROMPT_LENGTH, digest

OWN, SECOND, THIRD = GROUP


def report(
    tokens: tuple[int, ...] = (), view: int = 0, height: int = 0, committed: int = PROMPT_LENGTH, **more: Any
) -> Enlisted:
    """Return the ENLISTED message of a voter whose log after the prompt is ``tokens``."""
    fields: dict[str, Any] = {
        "view": view,
        "height": height,
        "committed": committed,
        "position": PROMPT_LENGTH + len(tokens),
        "digest": digest(tokens),
        "tokens": tokens,
    }
    return Enlisted(**fields | more)


def open_ballot(view: int = 0, group: tuple[bytes, ...] = GROUP) -> Ballot:
    return Ballot.open(view, group[0], group, PROMPT_LENGTH, 0.0)


def with_reports(ballot: Ballot, **reports: Enlisted) -> Ballot:
    """Open channels to members (by position: ``own``, ``second``, ``third``) and record their reports."""
    for place, message in reports.items():
        node = {"own": OWN, "second": SECOND, "third": THIRD}[place]
        member = ballot.members[node]
        member.key, member.report = (GROUP.index(node), 1), message
    return ballot


def assert_rejected(call: Any, clause: str) -> None:
    with pytest.raises(PeerError) as caught:
        call()
    assert (caught.value.code, caught.value.clause) == (ErrorCode.LEDGER_MISMATCH, clause)


# ---------------------------------------------------------------- enlisting


@pytest.mark.parametrize("n", [1, 3, 5, 7])
def test_q30_local_voter_is_asked_when_it_completes_a_majority(n):
    group = tuple(bytes([i]) * 32 for i in range(n))
    ballot = open_ballot(group=group)
    for promised in range(n):
        asked = [member.node_id for member in ballot.to_ask()]
        assert (group[0] in asked) == (promised >= majority(n) - 1)
        assert not ballot.ready_to_adopt
        others = [node for node in asked if node != group[0]]
        if not others:
            break
        ballot.members[others[0]].key, ballot.members[others[0]].report = (promised, 1), report()


def test_q30_nothing_is_adopted_without_the_own_voter():
    ballot = with_reports(open_ballot(), second=report(), third=report())
    assert not ballot.ready_to_adopt
    assert with_reports(ballot, own=report()).ready_to_adopt


def test_a_lost_member_is_asked_again_and_its_votes_stay():
    ballot = with_reports(open_ballot(), own=report(), second=report())
    ballot.members[SECOND].voted = 4
    ballot.lost((1, 1))
    assert SECOND in [member.node_id for member in ballot.to_ask()]
    assert ballot.members[SECOND].voted == 4, "votes survive a lost link (clause Q-34)"
    ballot.lost((77, 1))  # an unknown channel


# ---------------------------------------------------------------- adopting

# (case, two voters' reports, tokens that the leader adopts)
LOGS = [
    ("higher view wins, though shorter", report((5, 6, 7), 0, 9), report((5,), 1, 2), (5,)),
    ("higher height wins in one view", report((5, 6, 7), 1, 3), report((5, 6), 1, 2), (5, 6, 7)),
    ("an empty log loses to any", report(), report((8,), 0, 1), (8,)),
    ("both empty", report(), report(), ()),
]


@pytest.mark.parametrize(("one", "other", "adopted"), [case[1:] for case in LOGS], ids=[case[0] for case in LOGS])
@pytest.mark.parametrize("swapped", [False, True])
def test_q31_the_best_log_is_adopted(one, other, adopted, swapped):
    ballot = with_reports(open_ballot(2), own=other if swapped else one, second=one if swapped else other)
    chain = chain_of(CONTRACT)
    assert ballot.adopt(chain) is None
    assert chain.tokens_from(PROMPT_LENGTH) == adopted
    assert ballot.height == max((one.view, one.height), (other.view, other.height))[1]


def test_q31_the_end_is_adopted_with_its_log_even_without_tokens():
    ballot = with_reports(open_ballot(1), own=report((5,), 0, 1), second=report((5,), 0, 2, finish=6))
    assert ballot.adopt(chain_of(CONTRACT)) == 6


def test_q31_inconsistent_report_is_rejected():
    short = with_reports(open_ballot(1), own=report(), second=report((5, 6), 0, 2, position=PROMPT_LENGTH + 3))
    assert_rejected(lambda: short.adopt(chain_of(CONTRACT)), "Q-31")
    other = with_reports(open_ballot(1), own=report(), second=report((5, 6), 0, 2, digest=digest((5, 7))))
    chain = chain_of(CONTRACT)
    assert_rejected(lambda: other.adopt(chain), "Q-31")
    assert chain.position == PROMPT_LENGTH and not other.adopted


def test_q31_commit_height_is_bounded_by_the_best_log():
    ballot = with_reports(open_ballot(1), own=report(), second=report())
    chain = chain_of(CONTRACT)
    ballot.adopt(chain)
    claim = report((5, 6, 7, 8), 0, 4, committed=PROMPT_LENGTH + 4)
    assert_rejected(lambda: ballot.enlist(ballot.members[THIRD], claim, chain), "Q-31")
    assert not ballot.members[THIRD].enlisted


def test_q31_commit_height_is_bounded_by_the_own_log():
    ballot = with_reports(open_ballot(1), own=report())
    assert_rejected(
        lambda: ballot.enlist(ballot.members[SECOND], report(committed=PROMPT_LENGTH + 4), chain_of(CONTRACT)), "Q-31"
    )
    assert not ballot.members[SECOND].enlisted


# ---------------------------------------------------------------- catching up


def test_q33_each_voter_gets_all_from_its_own_commit_position_on():
    ballot = with_reports(
        open_ballot(), own=report(), second=report((5, 6), 0, 2), third=report((5,), 0, 1, committed=PROMPT_LENGTH + 1)
    )
    chain = chain_of(CONTRACT)
    ballot.adopt(chain)
    ballot.propose(chain, None, (), 0.0)
    for node, tokens in ((OWN, (5, 6)), (SECOND, (5, 6)), (THIRD, (6,))):
        message = ballot.catch_up(ballot.members[node], chain, None)
        assert message is not None
        assert (message.tokens, message.height, message.digest) == (tokens, 3, digest((5, 6)))
        assert message.base == chain.digest_at(message.position)


def test_q33_nothing_is_sent_before_a_block_of_this_view_exists():
    ballot = with_reports(open_ballot(1), own=report(), second=report())
    chain = chain_of(CONTRACT)
    ballot.adopt(chain)
    assert ballot.catch_up(ballot.members[SECOND], chain, None) is None
    assert ballot.members[SECOND].sent == 0


# ---------------------------------------------------------------- counting


def ballot_with_blocks(blocks: int, n: int = 3) -> tuple[Ballot, tuple[bytes, ...]]:
    """Return a ballot in view 0 that has sent ``blocks`` one-token blocks to every member."""
    group = tuple(bytes([i]) * 32 for i in range(n))
    ballot = open_ballot(group=group)
    for number, node in enumerate(group):
        ballot.members[node].key, ballot.members[node].report = (number, 1), report()
    ballot.adopt(chain_of(CONTRACT))
    for height in range(1, blocks + 1):
        ballot.propose(chain_of(CONTRACT, tuple(range(height))), None, (), 0.0)
    for member in ballot.members.values():
        member.sent = blocks
    return ballot, group


def test_q24_vote_for_an_unsent_block_is_rejected():
    ballot, group = ballot_with_blocks(2)
    member = ballot.members[group[1]]
    member.sent = 1
    for view, height, named in ((0, 2, digest((0, 1))), (1, 1, digest((0,))), (0, 1, digest((7,)))):
        assert_rejected(lambda v=view, h=height, d=named: ballot.vote(member, Vote(view=v, height=h, digest=d)), "Q-24")
    assert all(each.voted == 0 for each in ballot.members.values())


def test_q24_caught_up_voter_cannot_vote_for_earlier_blocks():
    ballot, group = ballot_with_blocks(2)
    member = ballot.members[group[1]]
    ballot.catch_up(member, chain_of(CONTRACT, (0, 1)), None)
    assert_rejected(lambda: ballot.vote(member, Vote(view=0, height=1, digest=digest((0,)))), "Q-24")
    ballot.vote(member, Vote(view=0, height=2, digest=digest((0, 1))))
    assert member.voted == 2


@settings(max_examples=100, deadline=None)
@given(st.sampled_from([1, 3, 5]), st.lists(st.tuples(st.integers(0, 4), st.integers(1, 4)), max_size=30))
def test_q34_majority_votes_commit_in_order(n, votes):
    ballot, group = ballot_with_blocks(4, n)
    best, committed = dict.fromkeys(group, 0), []
    for who, height in votes:
        node = group[who % n]
        fresh = ballot.vote(ballot.members[node], Vote(view=0, height=height, digest=digest(range(height))))
        best[node] = max(best[node], height)
        committed += [each.height for each in fresh]
        reached = max(h for h in range(5) if sum(voted >= h for voted in best.values()) >= majority(n))
        assert committed == list(range(1, reached + 1))
        assert (ballot.committed_height, ballot.committed) == (reached, PROMPT_LENGTH + reached)
        assert [each.height for each in ballot.pending] == list(range(reached + 1, 5))


def test_q39_commit_reports_height_of_this_view():
    ballot, group = ballot_with_blocks(2)
    chain = chain_of(CONTRACT, (0, 1))
    assert ballot.commit(chain) is None
    for node in group[:2]:
        ballot.vote(ballot.members[node], Vote(view=0, height=1, digest=digest((0,))))
    message = ballot.commit(chain)
    assert message is not None
    assert (message.view, message.height, message.position, message.digest) == (0, 1, PROMPT_LENGTH + 1, digest((0,)))
