"""Start sessions, either on a client's OPEN or by taking over from a failed leader (SPEC.md, L-1 and Q-45).

The client's request fixes the prompt, the sampling parameters, and whether the leader commits tokens on its own
(`solo`) or replicates them to voters first (`quorum`).
"""

from __future__ import annotations

from hashlib import sha256

from dsdproto._replicas import weights_in_text
from dsdproto.effects import LOCAL_FAR, LOCAL_NEAR, Key
from dsdproto.errors import PeerError
from dsdproto.policy.fair_share import may_queue, tag_from
from dsdproto.prefix import PrefixChain
from dsdproto.registry import CommitProfile, ErrorCode, Feature, Role
from dsdproto.roles.leader import _worker_selection, commit, shared_prefixes, workers
from dsdproto.roles.leader.session import Session, TakeOver
from dsdproto.roles.leader.state import ChannelOwner, LeaderState
from dsdproto.session import chain_of, check_method
from dsdproto.wire.messages import Contract, Open


def open_session(leader: LeaderState, key: Key, message: Open, now: float) -> None:
    """Handle OPEN: create the session, and assign its verifier and drafters. Raises PeerError to refuse it.

    :param key: the client's (link, channel). A channel carries at most one session.
    """
    contract = message.contract
    if key in leader.seats:
        raise PeerError(ErrorCode.SESSION_EXISTS, "S-1", "this channel holds a session already")
    # This node's own client opens sessions only for the requests that it has accepted.
    if leader.leaves and key[0] != LOCAL_FAR and not leader.continuations.includes(key[0], contract, now):
        raise PeerError(ErrorCode.OVERLOADED, "L-2", "this leader is shutting down and accepts no new sessions")
    is_own = key[0] in (LOCAL_NEAR, LOCAL_FAR)
    caller = message.caller if is_own else tag_from(leader.links[key[0]].up, message.caller)
    if text := _overload(leader, caller):
        raise PeerError(ErrorCode.OVERLOADED, "L-2", text, retry=leader.turnover.come_back(now, len(leader.sessions)))
    if message.session in leader.sessions:
        raise PeerError(ErrorCode.SESSION_EXISTS, "S-1", f"session {message.session.hex()} is open already")
    check_method(contract)
    if contract.commit_profile not in (CommitProfile.SOLO, CommitProfile.QUORUM):
        raise PeerError(
            ErrorCode.COMMIT_PROFILE_UNSUPPORTED,
            "K-1",
            f"commit profile {contract.commit_profile} is not supported; supported: 0 (solo), 2 (quorum)",
        )
    if message.logprobs is not None and contract.commit_profile != CommitProfile.SOLO:
        text = "logprobs require commit profile 0 (solo): voters do not store them"
        raise PeerError(ErrorCode.COMMIT_PROFILE_UNSUPPORTED, "S-23", text)
    if message.receipt and contract.commit_profile != CommitProfile.SOLO:
        text = "receipts require commit profile 0 (solo): voters do not store signatures"
        raise PeerError(ErrorCode.COMMIT_PROFILE_UNSUPPORTED, "S-24", text)
    session = _session(leader, message.session, key, contract, chain_of(contract), message.max_drafters)
    session.logprobs, session.receipt = message.logprobs, bool(message.receipt)
    session.guest = message.guest
    session.origins = bool(message.origins) and leader.links[key[0]].has(Feature.ORIGINS)
    session.max_followers = min(message.followers or 0, leader.config.max_followers)
    session.allowed = message.max_drafters, message.followers or 0
    # Prefix caching is isolated: only sessions in the same cache domain may reuse each other's prefixes.
    client = leader.links[key[0]].node_id
    session.domain = shared_prefixes.domain_of(message.domain, client, leader.config.secret)
    session.retention_s = message.retention_s if session.domain else None
    session.disk = bool(message.disk and session.domain)
    session.opened_by = client
    session.branches, session.caller = message.branches, caller
    if message.remember and session.domain is not None:
        # Drafters may store the response, under a hash of the cache domain.
        # With the domain itself, they could probe verifiers for its cached prompts.
        session.remembered = sha256(b"DSDP remember v1\0" + session.domain).digest()
    shared_prefixes.find(leader, session, now)  # Look up which verifiers have cached its prefix.
    # Get a verifier's link and its target model. If there is none, this raises before the session is registered.
    link, answers = _worker_selection.choose_verifier(leader, session)
    if contract.commit_profile == CommitProfile.QUORUM:
        group = commit.form_group(leader.links, leader.met, leader.config.group_size, contract)
        # Fix the target model now, because the voters are sent its identity.
        _worker_selection.bind_target(leader, session, link, answers)
        _register(leader, session)
        commit.begin(leader, session, 0, group, now)
    else:
        _register(leader, session)
    workers.assign(leader, session, now, link=link)
    workers.attach_drafters(leader, session)


def sessions_of(leader: LeaderState, client: bytes) -> list[Session]:
    """Return the sessions that the node ``client`` has open, on any of its links."""
    links = {link for link, peer in leader.links.items() if peer.node_id == client}
    return [each for each in leader.sessions.values() if each.client is not None and each.client[0] in links]


def _overload(leader: LeaderState, caller: bytes | None) -> str:
    """Return why a caller gets no further session, or an empty string.

    The last free sessions are reserved for other callers. The leader's own node may take them all without a tag.
    """
    count = len(leader.sessions)
    free = leader.config.max_sessions - count
    if free <= 0:
        return f"{count} sessions, which is this leader's limit"
    if caller is None or may_queue(caller, [each.caller or b"" for each in leader.sessions.values()], free):
        return ""
    return "this caller has its share of this leader's sessions"


def take_over(leader: LeaderState, event: TakeOver, now: float) -> None:
    """Take over a session after this node's voter has timed out on its leader (clauses Q-41, Q-45)."""
    if event.session in leader.sessions or leader.leaves or len(leader.sessions) >= leader.config.max_sessions:
        return
    # Timers count from ``now``, so hashing a long log here would use up the time that voters have to answer.
    chain = chain_of(event.contract, event.committed) if event.chain is None else event.chain
    session = _session(leader, event.session, None, event.contract, chain, event.max_drafters)
    session.max_followers = min(event.followers, leader.config.max_followers)
    session.allowed = event.max_drafters, event.followers
    # A voter that crashed before it stored its first promise does not know which target the session started with.
    session.answers, session.opened = event.answers if event.answers.model else None, True
    if not event.finished:
        if not any(event.answers.profile):  # Prefer replicas to other weights with the same name.
            session.replica_ids = frozenset({weights_in_text(event.answers.profile_text)}) - {""}
        try:
            link, answers = _worker_selection.choose_verifier(leader, session, any_profile=True)
        except PeerError as error:
            leader.note(f"not taking over: {error.text}", event.session)
            return
        if event.contract.profile not in (None, answers.profile):
            text = "not taking over: no verifier here has the numeric profile of the contract"
            leader.note(text, event.session)
            return
        if any(answers.profile) and answers.profile == event.answers.profile:
            session.answers = answers  # The stream stays bit-identical.
        else:
            _worker_selection.bind_target(leader, session, link, answers)
    _register(leader, session)
    leader.totals.takeovers += 1
    commit.begin(leader, session, event.view, event.group, now)


def _session(
    leader: LeaderState,
    session: bytes,
    client: Key | None,
    contract: Contract,
    chain: PrefixChain,
    max_drafters: int,
) -> Session:
    return Session(
        id=session,
        client=client,
        contract=contract,
        chain=chain,
        trie=leader.new_trie(chain),
        max_drafters=min(max_drafters, leader.config.max_drafters),
        origins=False,
        window=leader.config.window_policy(),
    )


def _register(leader: LeaderState, session: Session) -> None:
    leader.sessions[session.id] = session
    if session.client is not None:
        leader.seats[session.client] = ChannelOwner(Role.CLIENT, session)
