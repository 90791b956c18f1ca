"""Time idle verifiers with a few rounds of a made-up session, so that no user's response is the experiment.

A verifier is probed when it appears. It is probed again only while this leader has users, if their sessions have not
measured it for a while. That is how work returns to a machine that has recovered.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import sha256
from math import inf

from dsdproto import madeup
from dsdproto._scheduler import tuning
from dsdproto._scheduler.estimates import Duration, Ratio
from dsdproto._scheduler.planner import DraftPlanner
from dsdproto.effects import LOCAL_NEAR, Key, Send
from dsdproto.prefix import short_digest
from dsdproto.registry import SESSION_ID_BYTES, Role
from dsdproto.roles.leader.session import Session
from dsdproto.roles.leader.state import LeaderState, Probe, unexpected
from dsdproto.roles.verdict_check import check_verdict
from dsdproto.session import chain_of
from dsdproto.trie import Subtree
from dsdproto.wire.messages import Assign, Assigned, Error, ModelOffer, Progress, Release, Verdict, Verify


def start_due(leader: LeaderState, links: Sequence[int], now: float) -> bool:
    """Start and time out probes of the verifiers on ``links``. Return whether to call this again soon."""
    for link, probe in list(leader.probes.items()):
        if now > probe.asked + tuning.MAX_PROBE_INTERVAL_S:
            _release(leader, link)
            failed(leader, link, now)
    if leader.sessions:
        leader.active_at = now
    elif now < leader.active_at + tuning.IDLE_DELAY_S:
        return True
    for link in links:
        offers = leader.links[link].offers(Role.VERIFIER)
        offer = next((each for each in offers if each.name == leader.latest_target), offers[0])
        if link not in leader.probes and _is_due(leader, link, offer.name, now):
            _start(leader, link, offer, now)
    return bool(leader.probes or leader.sessions or leader.replay)


def _is_due(leader: LeaderState, link: int, model: str, now: float) -> bool:
    neighbour = leader.links[link]
    if now < neighbour.probe_after or neighbour.leaves or (link == LOCAL_NEAR and leader.replay is not None):
        return False
    planner = leader.planner_at(link, model)
    age = leader.active_at - planner.times.measured_at if planner.times.measured_at > -inf else inf
    if not planner.times.knows_prefill and neighbour.probe_after == -inf:
        age = inf
    if age < max(
        tuning.PROBE_INTERVAL_S,
        min(tuning.PROBE_INTERVAL_PASSES * planner.forward.single_row, tuning.MAX_PROBE_INTERVAL_S),
    ):
        return False
    seats = leader.seats_at(link)
    if any(seat.role is Role.VERIFIER for _, seat in seats):
        return False
    if len(leader.sessions) == 1 and not all(session.rounds for session in leader.sessions.values()):
        return False  # It may be helping with that prefill.
    drafting = any(seat.role is Role.DRAFTER and _is_needed(seat.session, key) for key, seat in seats)
    return not drafting or age >= tuning.MAX_PROBE_INTERVAL_S


def _is_needed(session: Session, drafter: Key) -> bool:
    """Return whether a drafter is running, or paused only for a trial of another mode."""
    decision = session.drafting.decision
    return not session.drafters[drafter].rests or (decision is not None and decision.trial)


def _start(leader: LeaderState, link: int, offer: ModelOffer, now: float) -> None:
    planner = leader.planner_at(link, offer.name)
    rows = tuning.LATER_ROWS if planner.times.knows_prefill else tuning.FIRST_ROWS
    contract = madeup.contract((0,), sum(rows) + 1, (offer.vocabulary_size, offer.vocabulary_digest), model=offer.name)
    key = link, leader.open_channel(link)
    seed = leader.config.secret + leader.links[LOCAL_NEAR].node_id + repr((key, now)).encode()
    leader.probes[link] = Probe(key, contract, chain_of(contract), planner, rows, now)
    assign = Assign(session=sha256(seed).digest()[:SESSION_ID_BYTES], contract=contract, committed=())
    leader.out.append(Send(*key, assign))


def received(leader: LeaderState, probe: Probe, message: object, now: float) -> None:
    """Handle a message on a probe's channel. Raises PeerError for a protocol violation."""
    link = probe.key[0]
    match message:
        case Assigned() if probe.limits is None:
            probe.limits = message
            _ask(leader, probe, now)
        case Verdict() if probe.limits is not None and probe.subtree is not None:
            longest = probe.limits.max_context
            _, tokens = check_verdict(probe.contract, probe.chain, longest, probe.round, probe.subtree, message)
            probe.chain.extend(tokens)
            if probe.round > 1:
                _measure(probe, message, 1 + len(probe.subtree.tokens), now)
            if probe.round < len(probe.rows) and message.finish is None:
                _ask(leader, probe, now)
            else:
                leader.links[link].probe_after = now + tuning.PROBE_INTERVAL_S
                _retry_drafter(leader, link, probe.planner)
                _release(leader, link)
        case Progress():
            pass
        case Error():
            failed(leader, link, now)
        case _:
            raise unexpected(message, "V-1", "a verifier")


def _ask(leader: LeaderState, probe: Probe, now: float) -> None:
    assert probe.limits is not None
    chain = probe.chain
    count = max(min(probe.rows[probe.round] - 1, probe.limits.max_nodes, probe.limits.max_context - chain.position), 0)
    tokens = (probe.round % probe.contract.vocabulary_size,) * count
    probe.subtree = Subtree(chain.position, chain.digest, tokens, tuple(range(count)), tuple(range(count)))
    probe.round += 1
    probe.asked = now
    verify = Verify(round=probe.round, position=chain.position, base=short_digest(chain.digest), tokens=tokens)
    leader.out.append(Send(*probe.key, verify))


def _measure(probe: Probe, verdict: Verdict, rows: int, now: float) -> None:
    planner = probe.planner
    if probe.round == 2:  # Earlier measurements are out of date, which is why there is a probe.
        planner.forward.set_context(0)
        planner.forward.expect_new_level(1.0)
        planner.times.delay = Ratio()
        planner.times.rtt = Duration()
    seconds = max(now - probe.asked - (verdict.queue_us or 0) / 1e6, 1e-6)
    planner.observe_round(verdict.rows or rows, (verdict.compute_us or 0) / 1e6 or seconds, seconds, now)


def _retry_drafter(leader: LeaderState, link: int, probed: DraftPlanner) -> None:
    """Forget the step time of a machine's drafter if the machine is now clearly faster than when that was measured.

    A paused drafter has no steps to time, and a new machine's first ones compete with loading the target.
    """
    neighbour = leader.links[link]
    seconds = probed.forward.without_context
    recovered = tuning.RECOVERY_FACTOR * seconds < neighbour.probed_s
    neighbour.probed_s = seconds
    for (verifier, _), planner in leader.planners.items() if recovered else ():
        for (node, _), costs in planner.drafters.items():
            if node == neighbour.node_id != verifier:
                costs.step = Duration()


def cancel_all(leader: LeaderState) -> None:
    """End all probes, because a new session may need any of the verifiers."""
    for link in list(leader.probes):
        _release(leader, link)


def failed(leader: LeaderState, link: int, now: float) -> None:
    """Forget a probe whose channel has ended, and postpone the next one."""
    leader.probes.pop(link, None)
    leader.links[link].probe_after = now + tuning.MAX_PROBE_INTERVAL_S


def _release(leader: LeaderState, link: int) -> None:
    leader.out.append(Send(*leader.probes.pop(link).key, Release()))
