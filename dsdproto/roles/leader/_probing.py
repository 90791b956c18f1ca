"""Benchmark idle verifiers with a few synthetic rounds, instead of with users' requests (spec/probes.md).

`dsdp up` probes a verifier when it appears. Other probes run only while this leader has users, if their sessions have
not measured the verifier for a while. That is how work returns to a machine that has recovered.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import sha256
from math import inf

from dsdproto import _testing
from dsdproto._scheduler import tuning
from dsdproto._scheduler.estimates import Duration
from dsdproto._scheduler.planner import DraftPlanner
from dsdproto._scheduler.verifier import probe_interval
from dsdproto.effects import LOCAL_NEAR as LOCAL_LINK
from dsdproto.effects import Key, Send
from dsdproto.prefix import short_digest
from dsdproto.registry import SESSION_ID_BYTES, Feature, Role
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
    retrying = any(0.0 < leader.links[link].probe_after - now <= tuning.IDLE_DELAY_S for link in links)
    return bool(leader.probes or leader.sessions or leader.replay or retrying)


def _is_due(leader: LeaderState, link: int, model: str, now: float) -> bool:
    """Return whether a verifier is idle, and its measurements are missing or old enough for a probe.

    It is not idle while it verifies for this leader. Nor is the local one while this node benchmarks its drafter.
    """
    peer = leader.links[link]
    unavailable = peer.leaves or (peer.load is not None and not peer.load.room)  # Draining, or without free capacity.
    if now < peer.probe_after or unavailable or (link == LOCAL_LINK and leader.replay is not None):
        return False
    planner = leader.planner_at(link, model)
    unmeasured = not planner.knows_prefill and peer.probed_s == inf
    age_s = inf if unmeasured or planner.measured_at == -inf else leader.active_at - planner.measured_at
    if age_s < probe_interval(planner.forward.single_row) or peer.served:
        return False
    # Outside `dsdp up`, sessions go to unmeasured verifiers anyway. There, probe only for well-used models.
    if not leader.preferred and not (peer.has(Feature.PROBES) and _is_worth_probing(leader, model)):
        return False
    channels = leader.seats_at(link)
    if any(owner.role is Role.VERIFIER for _, owner in channels):
        return False
    if len(leader.sessions) == 1 and not all(session.rounds for session in leader.sessions.values()):
        return False  # The only session is still in prefill, and this verifier may be helping with it.
    drafting = any(owner.role is Role.DRAFTER and _is_needed(owner.session, key) for key, owner in channels)
    return not drafting or age_s >= tuning.MAX_PROBE_INTERVAL_S


def _is_worth_probing(leader: LeaderState, model: str) -> bool:
    """Return whether the model's forward passes have taken long enough in total to justify probing."""
    known = [each.forward for (_, target), each in leader.planners.items() if target == model]
    spent_s = sum([each.passes * each.single_row for each in known if each.single_row >= tuning.MIN_PASS_S])
    return spent_s > tuning.PROBE_INTERVAL_S


def _is_needed(session: Session, drafter: Key) -> bool:
    """Return whether a drafter is running, or paused only for a trial of another mode."""
    decision = session.drafting.decision
    return not session.drafters[drafter].rests or (decision is not None and decision.trial)


def _start(leader: LeaderState, link: int, offer: ModelOffer, now: float) -> None:
    """Open a synthetic session on the verifier. Until its prefill speed is known, the probe includes a large batch."""
    planner = leader.planner_at(link, offer.name)
    rows = tuning.LATER_ROWS if planner.knows_prefill else tuning.FIRST_ROWS
    contract = _testing.contract(
        (0,), sum(rows) + 1, (offer.vocabulary_size, offer.vocabulary_digest), model=offer.name
    )
    key = link, leader.open_channel(link)
    seed = leader.config.secret + leader.links[LOCAL_LINK].node_id + repr((key, now)).encode()
    leader.probes[link] = Probe(key, contract, chain_of(contract), planner, rows, now)
    probe_flag = 1 if leader.links[link].has(Feature.PROBES) else None
    assign = Assign(session=sha256(seed).digest()[:SESSION_ID_BYTES], contract=contract, committed=(), probe=probe_flag)
    leader.out.append(Send(*key, assign))


def received(leader: LeaderState, probe: Probe, message: object, now: float) -> None:
    """Handle a message on a probe's channel. Raises PeerError for a protocol violation.

    ASSIGNED may carry a recent probe's (rows, microseconds) pairs, which replace this probe (clause PB-2). Otherwise
    each round is timed, except the first, which is a warm-up.
    """
    link = probe.key[0]
    match message:
        case Assigned(timings=()) if probe.limits is None:  # Another leader's probe is running.
            leader.links[link].probe_after = now + tuning.IDLE_DELAY_S
            _release(leader, link)
        case Assigned(timings=tuple() as timings) if probe.limits is None:
            probe.planner.begin_probe()
            for rows, compute_us in filter(all, zip(timings[::2], timings[1::2])):
                probe.planner.observe_round(rows, compute_us / 1e6, compute_us / 1e6 + now - probe.asked, now)
            _finish(leader, link, probe.planner)
        case Assigned() if probe.limits is None:
            probe.limits = message
            _send_verify(leader, probe, now)
        case Verdict() if probe.limits is not None and probe.subtree is not None:
            max_context = probe.limits.max_context
            _, tokens = check_verdict(probe.contract, probe.chain, max_context, probe.round, probe.subtree, message)
            probe.chain.extend(tokens)
            if probe.round == 2:
                probe.planner.begin_probe()
            if probe.round > 1:
                seconds = max(now - probe.asked - (message.queue_us or 0) / 1e6, 1e-6)
                compute_s = (message.compute_us or 0) / 1e6 or seconds
                probe.planner.observe_round(message.rows or 1 + len(probe.subtree.tokens), compute_s, seconds, now)
            if probe.round < len(probe.rows) and message.finish is None:
                _send_verify(leader, probe, now)
            else:
                _finish(leader, link, probe.planner)
        case Progress():
            pass
        case Error():
            failed(leader, link, now)
        case _:
            raise unexpected(message, "V-1", "a verifier")


def _send_verify(leader: LeaderState, probe: Probe, now: float) -> None:
    """Start the next round, with a chain of dummy draft tokens that fills its batch within the verifier's limits."""
    assert probe.limits is not None
    chain = probe.chain
    count = max(min(probe.rows[probe.round] - 1, probe.limits.max_nodes, probe.limits.max_context - chain.position), 0)
    tokens = (probe.round % probe.contract.vocabulary_size,) * count
    probe.subtree = Subtree(chain.position, chain.digest, tokens, tuple(range(count)), tuple(range(count)))
    probe.round += 1
    probe.asked = now
    verify = Verify(round=probe.round, position=chain.position, base=short_digest(chain.digest), tokens=tokens)
    leader.out.append(Send(*probe.key, verify))


def _finish(leader: LeaderState, link: int, probed: DraftPlanner) -> None:
    peer = leader.links[link]
    # If the machine is clearly faster now, its drafter's step time is out of date too, and a paused one has no steps.
    if link != LOCAL_LINK and tuning.RECOVERY_FACTOR * probed.forward.without_context < peer.probed_s:
        for (node, _), costs in probed.drafters.items():
            if node == peer.node_id:
                costs.step = Duration()
    peer.probed_s = probed.forward.without_context
    peer.probe_after = leader.now + tuning.PROBE_INTERVAL_S
    _release(leader, link)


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
