"""Select a session's verifier and drafters, and validate the verifier's ASSIGNED (SPEC.md, "Leader").

A target is identified by its model name and numeric profile, a digest of everything that determines its exact logits.
A session that claims no profile may also run on replicas, which have the same weights (spec/replicas.md).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Set
from dataclasses import replace
from typing import NamedTuple

from dsdproto._durations import wire_ms
from dsdproto._images import check_images
from dsdproto._replicas import replica_ids, shared_profile_text, weight_ids
from dsdproto.effects import LOCAL_NEAR as LOCAL_LINK
from dsdproto.errors import PeerError
from dsdproto.policy.routing import Candidate, ShortestQueue
from dsdproto.policy.transfer import TransferPolicy
from dsdproto.registry import MAX_GROUP, ErrorCode, Feature, Role
from dsdproto.roles.leader import _scheduling
from dsdproto.roles.leader._context_limits import reachable_position
from dsdproto.roles.leader._scheduling import shares_state
from dsdproto.roles.leader.links import Peer
from dsdproto.roles.leader.session import Session, TargetInfo
from dsdproto.roles.leader.state import LeaderState
from dsdproto.session import check_engine, check_vocabulary, parameters_of
from dsdproto.wire.messages import Assign, Assigned, Contract, Hello, ModelOffer

MIN_FETCH_GAIN = TransferPolicy().least
"""Additional cached positions that another verifier needs to be worth a KV cache download (clause ST-6)."""
NO_PROFILE = bytes(32)
"""Profile sent by a verifier that claims no numeric profile (clause S-16)."""


class _Eligible(NamedTuple):
    """A verifier's offer that could serve a session."""

    drawbacks: tuple[bool, bool, bool]
    """(has another profile, context too short for the prefix, to be avoided while another verifier remains)"""
    link: int
    answers: TargetInfo
    """the offered target"""
    context: int
    source: bytes | None


def choose_verifier(
    leader: LeaderState, session: Session, any_profile: bool = False, without: Set[int] = frozenset()
) -> tuple[int, TargetInfo]:
    """Return the link of the best verifier for ``session``, and the target that it offers (clauses L-1, L-5, L-9).

    Unless the session is bound to a profile, only verifiers with the :func:`replicas_in_use` of their model qualify.
    In order of priority, prefer one that has a matching profile, has enough context for the prefix, is not draining and
    has not disagreed with the session's verifier, and fits the response. The scheduler or router breaks ties.

    :param any_profile: allow another numeric profile of the same model, as after a leader takeover (clause Q-45).
    :param without: links of verifiers to exclude. Those that would end the response earlier are then excluded too.

    Raises PeerError with the specific reason if no verifier qualifies.
    """
    contract = session.contract
    refusal = PeerError(ErrorCode.MODEL_UNAVAILABLE, "L-3", "no verifier is connected to this leader")
    feature_error: PeerError | None = None  # Error from a verifier that has the model, which is the most informative.
    eligible: list[_Eligible] = []
    names: list[str] = []
    in_use = replicas_in_use(leader)
    for link, neighbour in leader.links.items():
        if link in session.failed_verifiers or not neighbour.does(Role.VERIFIER):
            continue  # A peer that offers a model but lacks the role cannot be sent ASSIGN (clause C-9).
        for offer in neighbour.offers(Role.VERIFIER):
            names.append(offer.name)
            if contract.model not in ("", offer.name):
                text = f"no verifier for {contract.model!r}; there is {', '.join(names)}"
                refusal = PeerError(ErrorCode.MODEL_UNAVAILABLE, "L-3", text)
                continue
            try:
                check_vocabulary(contract, offer, "verifier")
            except PeerError as error:
                refusal = error
                continue
            if not _is_bound_to(session, offer) and not weight_ids(offer) & in_use[offer.name, offer.vocabulary_digest]:
                continue
            try:
                check_features(session, neighbour, offer)
            except PeerError as error:
                feature_error = error
                continue
            answers = target_info_of(offer)
            if (began := session.answers) is not None and not _may_replace(session, offer, any_profile):
                continue
            other_profile = contract.profile not in (None, offer.profile)
            other_profile |= began is not None and not may_continue(session, offer)
            avoided = neighbour.leaves or link in session.doubted_verifiers
            avoided |= session.receipt and offer.profile is None  # Nobody could replay its receipt.
            drawbacks = other_profile, offer.max_context <= session.chain.position, avoided
            eligible.append(_Eligible(drawbacks, link, answers, offer.max_context, offer.source))
    if not (fit := _best_ranked(session, eligible, without)):
        raise feature_error or refusal
    return _schedule(leader, session, fit, any_profile)


def _schedule(
    leader: LeaderState, session: Session, fit: list[tuple[int, TargetInfo]], any_profile: bool
) -> tuple[int, TargetInfo]:
    """Choose among equally ranked verifiers: the default, unless another would finish sooner."""
    if preferred := [each for node in leader.preferred for each in fit if leader.links[each[0]].node_id == node]:
        # The leader's own verifier is the default: with it, other machines cannot make the response slower.
        fit = sorted(preferred, key=lambda each: each[0] != LOCAL_LINK)
    else:
        candidates = [_candidate(session, leader.links[link]) for link, _ in fit]
        # A takeover only checks availability here and chooses later. Leave the real router's round-robin state alone.
        router = ShortestQueue() if any_profile else leader.config.router
        fit.insert(0, fit.pop(router.choose(candidates, _uniform_from_id(session.id))))
    return fit[_scheduling.choose(leader, session, fit)]


def _best_ranked(session: Session, eligible: list[_Eligible], without: Set[int]) -> list[tuple[int, TargetInfo]]:
    """Return link and target of the verifiers that share the best rank; see :func:`choose_verifier`."""
    # The models for which `bind_target` lets the session move between all eligible verifiers.
    movable = {each.answers.model for each in eligible if each.source or session.replica_ids}

    def can_move(one: TargetInfo, other: TargetInfo) -> bool:
        if one.model in movable and not _needs_one_profile(session):
            return one.model == other.model
        return same_target(one, other)

    def end_position(one: _Eligible) -> int:
        contexts = [
            each.context for each in eligible if not any(each.drawbacks) and can_move(one.answers, each.answers)
        ]
        return reachable_position(session, one.context, max(contexts, default=0))

    ranks = {each: (*each.drawbacks, -end_position(each)) for each in eligible}
    if without and ranks:
        needed = min(ranks.values())[-1]
        ranks = {each: rank for each, rank in ranks.items() if each.link not in without and rank[-1] <= needed}
    best = min(ranks.values(), default=None)
    return sorted([(each.link, each.answers) for each in ranks if ranks[each] == best], key=lambda each: each[0])


def _verifier_offers(leader: LeaderState) -> list[tuple[Peer, ModelOffer]]:
    peers = [peer for peer in leader.links.values() if peer.does(Role.VERIFIER)]
    return [(peer, offer) for peer in peers for offer in peer.offers(Role.VERIFIER)]


def replicas_in_use(leader: LeaderState) -> dict[tuple[str, bytes], frozenset[str]]:
    """Return the ids of the weights that serve new sessions, by model name and vocabulary digest."""
    return {model: replica_ids(offers[0], offers) for model, offers in _ranked_offers(leader).items()}


def _ranked_offers(leader: LeaderState) -> dict[tuple[str, bytes], list[ModelOffer]]:
    """Return the verifiers' offers by model name and vocabulary digest.

    If verifiers have different weights, a response must not depend on load balancing. The first verifier's weights win:
    non-draining verifiers come first, then preferred ones, then the one that connected first.
    """
    ranks = {node: rank for rank, node in enumerate(dict.fromkeys(leader.preferred))}
    ranked = sorted(_verifier_offers(leader), key=lambda each: (each[0].leaves, ranks.get(each[0].node_id, len(ranks))))
    by_model: dict[tuple[str, bytes], list[ModelOffer]] = {}
    for _, offer in ranked:
        by_model.setdefault((offer.name, offer.vocabulary_digest), []).append(offer)
    return by_model


def bind_target(leader: LeaderState, session: Session, link: int, target: TargetInfo) -> None:
    """Fix the target that OPENED and ENLIST name, given that of the session's first verifier, which is on ``link``.

    A stream with a numeric profile can never leave it (clause L-5). So the session claims none if an unlike replica
    could serve it too (clause RP-3).
    """
    session.answers, session.replica_ids = target, frozenset()
    own = next((each for each in leader.links[link].offers(Role.VERIFIER) if target_info_of(each) == target), None)
    if own is None or _needs_one_profile(session):
        return
    model = own.name, own.vocabulary_digest
    offers = [(peer, each) for peer, each in _verifier_offers(leader) if (each.name, each.vocabulary_digest) == model]
    ids = replica_ids(own, [each for _, each in offers]) - {""}
    replicas = [(peer, each) for peer, each in offers if ids & weight_ids(each)]
    source = own.source or next((each.source for _, each in replicas if each.source), None)
    unlike = [(peer, each) for peer, each in replicas if not same_target(target, target_info_of(each))]
    if source and any(not peer.leaves and supports_session(session, peer, each) for peer, each in unlike):
        session.answers = TargetInfo(target.model, NO_PROFILE, shared_profile_text(source))
    if session.answers.profile == NO_PROFILE:
        session.replica_ids = ids


def _needs_one_profile(session: Session) -> bool:
    """Return whether the client's request rules out a move to an unlike replica (clause RP-4)."""
    return session.receipt or session.contract.profile is not None


def may_continue(session: Session, offer: ModelOffer) -> bool:
    """Return whether a session that has a target may continue on the offered one (clauses L-5, RP-2, RP-4)."""
    began = session.answers
    assert began is not None
    if _is_same_target(session, began, target_info_of(offer)):
        return True
    same_model = (offer.name, offer.vocabulary_digest) == (began.model, session.contract.vocabulary_digest)
    return same_model and bool(session.replica_ids & weight_ids(offer))


def _is_same_target(session: Session, began: TargetInfo, target: TargetInfo) -> bool:
    """Like :func:`same_target`, but all signatures of a receipt must cover the same profile, even if it is zeros."""
    return same_target(began, target) and (not session.receipt or began.profile == target.profile)


def _is_bound_to(session: Session, offer: ModelOffer) -> bool:
    """Return whether the output so far, or else the contract, requires this target or a replica."""
    if session.answers is not None:
        return may_continue(session, offer)
    return session.contract.profile is not None and session.contract.profile == offer.profile


def check_features(session: Session, neighbour: Peer, offer: ModelOffer) -> None:
    """Raise PeerError if a verifier lacks a feature that the session requests (clauses S-PAR-1, S-PAR-3, S-23)."""
    contract = session.contract
    if session.logprobs is not None and not neighbour.has(Feature.LOGPROBS):
        text = f"the client requested logprobs, which the verifier of {offer.name!r} does not support"
        raise PeerError(ErrorCode.PARAMETERS_UNSUPPORTED, "S-23", text)
    if session.receipt and not neighbour.has(Feature.RECEIPTS):
        text = (
            "the client requested a receipt (signed proof of the output), but the verifier "
            f"of {offer.name!r} cannot sign receipts"
        )
        raise PeerError(ErrorCode.PARAMETERS_UNSUPPORTED, "S-24", text)
    if contract.images and not neighbour.has(Feature.IMAGES):
        text = f"the prompt has an image, but the verifier of {offer.name!r} does not support images; upgrade it"
        raise PeerError(ErrorCode.PARAMETERS_UNSUPPORTED, "IM-2", text)
    check_images(contract, offer)
    if not supports_contract(contract, neighbour.up.features):
        text = f"the session sets extended sampling parameters, which the verifier of {offer.name!r} does not support"
        raise PeerError(ErrorCode.PARAMETERS_UNSUPPORTED, "S-PAR-1", text)
    parameters = parameters_of(contract, applies=False)
    if parameters is not None and parameters.continuation and not neighbour.has(Feature.SCORING):
        text = f"the verifier of {offer.name!r} cannot compute the logprobs of a prompt; upgrade it"
        raise PeerError(ErrorCode.PARAMETERS_UNSUPPORTED, "SC-3", text)
    if parameters is not None and parameters.min_length and not neighbour.has(Feature.MIN_LENGTH):
        text = f"the verifier of {offer.name!r} does not support a minimum length; upgrade it"
        raise PeerError(ErrorCode.PARAMETERS_UNSUPPORTED, "SC-3", text)
    check_engine(parameters, offer)


def supports_session(session: Session, peer: Peer, offer: ModelOffer) -> bool:
    """Return whether :func:`check_features` passes."""
    try:
        check_features(session, peer, offer)
    except PeerError:
        return False
    return True


def supports_contract(contract: Contract, features: Collection[int]) -> bool:
    """Return whether a contract may be sent to a peer with these features (clauses S-PAR-1, IM-2)."""
    if contract.images and Feature.IMAGES not in features:
        return False
    return contract.parameters is None or Feature.PARAMETERS in features


def _candidate(session: Session, peer: Peer) -> Candidate:
    """Describe a verifier to the router: its load, its cached prefix length, and any measured timings."""
    cost, cached = peer.cost, _cached_positions(session, peer)
    if cost is None:
        return Candidate(len(peer.served), holds=cached)
    return Candidate(len(peer.served), cost.queue, cost.forward, holds=cached, reading=cost.reading(1))


def _cached_positions(session: Session, peer: Peer) -> int:
    return session.held.get(peer.node_id, 0)


def _uniform_from_id(session: bytes) -> float:
    """Return a number in [0, 1) from the random session id (clause S-1), the leader's only source of entropy."""
    return int.from_bytes(session[:6], "big") / (1 << 48)


def order_drafters(session: Session, peers: Iterable[int], busy: Mapping[int, int]) -> list[int]:
    """Return links in the order in which to attach their drafters. The client's own node comes first, because it is
    closest to the user. The rest are sorted by their number of sessions from this leader, then by connection order.

    :param busy: number of this leader's sessions that each link drafts for.
    """
    own = None if session.client is None else session.client[0]
    return sorted(peers, key=lambda link: (link != own, busy.get(link, 0)))


def target_info_of(offer: ModelOffer) -> TargetInfo:
    """Return the target identity from a verifier's HELLO offer, as its ASSIGNED will report it."""
    return TargetInfo(offer.name, offer.profile or NO_PROFILE, offer.profile_text or "")


def _may_replace(session: Session, offer: ModelOffer, any_profile: bool) -> bool:
    """Like :func:`may_continue`, but with ``any_profile`` the model's name is enough."""
    return session.model == offer.name if any_profile else may_continue(session, offer)


def same_target(one: TargetInfo, other: TargetInfo) -> bool:
    """Return whether two targets are equivalent, so that a session may move between them (clause L-5)."""
    if one.profile == NO_PROFILE:
        # Without a profile, only profile_text distinguishes other weights or another group of stages.
        return (one.model, one.profile_text) == (other.model, other.profile_text)
    return (one.model, one.profile) == (other.model, other.profile)


def sources_of(session: Session, links: Mapping[int, Peer], link: int) -> bytes | None:
    """Return the joined node ids from which the verifier on ``link`` may download the KV cache (clause ST-8)."""
    if not links[link].has(Feature.STATE):
        return None
    handles = [] if session.verifier is None else [session.verifier]
    handles += sorted(session.followers.values(), key=lambda handle: -handle.computed)
    candidates = [*[handle.key[0] for handle in handles], *session.full_verifiers, *sorted(session.failed_verifiers)]
    known = [links[each] for each in dict.fromkeys(candidates) if each != link and each in links]
    nodes = [peer.node_id for peer in known if peer.has(Feature.STATE) and shares_state(session, peer, links[link])]
    nodes += [node for node in _prefix_holders(session, links, link) if node not in nodes]
    return b"".join(nodes[:MAX_GROUP]) or None


def _prefix_holders(session: Session, links: Mapping[int, Peer], link: int) -> list[bytes]:
    """Return the node ids of verifiers that have cached clearly more of the session's prefix than the one on ``link``,
    longest first. They computed it for other sessions in the same cache domain (clause V-20).

    Those that may have it on disk follow. The leader cannot know, since it may have restarted.
    """
    receiver, enough = links[link], _cached_positions(session, links[link]) + MIN_FETCH_GAIN
    on_disk = session.disk and session.chain.position > enough
    known = [each for each in links.values() if each.has(Feature.STATE) and each.node_id != receiver.node_id]
    known = [
        each for each in known if _cached_positions(session, each) >= enough or (on_disk and each.has(Feature.DISK))
    ]
    known = [each for each in known if shares_state(session, each, receiver)]
    return [each.node_id for each in sorted(known, key=lambda each: -_cached_positions(session, each))]


def build_assign(
    session: Session,
    now: float,
    follow: int | None = None,
    sources: bytes | None = None,
    assist: bool = False,
    retention_s: int | None = None,
) -> Assign:
    """Build an ASSIGN with the tokens verified so far. ``assist``: the link has the feature ASSIST (clause PF-5)."""
    return Assign(
        session=session.id,
        contract=session.contract,
        committed=session.committed,
        model=session.answers.model if session.answers else None,
        follow=follow,
        domain=session.domain,
        sources=sources,
        age_ms=wire_ms(now - (session.since or now)) or None,
        logprobs=session.logprobs,
        receipt=int(session.receipt) or None,
        assist=int(session.max_followers > 0) if assist else None,
        retention_s=retention_s,
    )


def assign_for(
    peer: Peer, session: Session, now: float, follow: int | None = None, sources: bytes | None = None
) -> Assign:
    """Build an ASSIGN with the fields of all extensions that ``peer`` supports (clause C-10)."""
    retention_s = session.retention_for(peer.up.features)
    return replace(
        build_assign(session, now, follow, sources, peer.has(Feature.ASSIST), retention_s),
        disk=1 if session.disk and peer.has(Feature.DISK) else None,
        branches=session.branches if peer.has(Feature.CHECKPOINTS) else None,
        client=session.opened_by if session.domain and peer.has(Feature.CLEARING) else None,
        caller=session.caller if peer.has(Feature.CALLERS) else None,
    )


def check_assigned(session: Session, message: Assigned, offers: Iterable[ModelOffer] = ()) -> None:
    """Raise PeerError if ASSIGNED conflicts with the contract or the output so far (clauses S-6, S-14, L-5).

    :param offers: the sender's offers, which show whether its target is a replica.
    """
    model, profile = session.contract.model, session.contract.profile
    reported = (
        f"a verifier answered with model {message.model!r} and numeric profile (ID of its "
        f"exact arithmetic) {message.profile.hex()[:16]}"
    )
    if profile not in (None, message.profile):
        text = (
            f"the verifier would not give bit-identical output: {reported}, but the client "
            f"asked for profile {profile.hex()[:16]}"
        )
        raise PeerError(ErrorCode.PROFILE_MISMATCH, "S-6", text)
    if model not in ("", message.model):
        raise PeerError(ErrorCode.MODEL_UNAVAILABLE, "S-14", f"{reported}, but the client asked for model {model!r}")
    began, target = session.answers, TargetInfo(message.model, message.profile, message.profile_text)
    if session.replica_ids and any(target_info_of(each) == target and may_continue(session, each) for each in offers):
        return
    if began is not None and not _is_same_target(session, began, target):
        text = (
            f"the target model must not change mid-stream: {reported}, but the stream began with "
            f"{began.model!r}, profile {began.profile.hex()[:16]}"
        )
        raise PeerError(ErrorCode.PROFILE_MISMATCH, "L-5", text)


def drafter_offer(peer: Hello, contract: Contract) -> ModelOffer | None:
    """Return the peer's draft model that has the contract's vocabulary, if there is one (clause S-3)."""
    if Role.DRAFTER not in peer.roles:
        return None
    wanted = (contract.vocabulary_size, contract.vocabulary_digest)
    for offer in peer.models:
        if offer.role == Role.DRAFTER and (offer.vocabulary_size, offer.vocabulary_digest) == wanted:
            return offer
    return None
