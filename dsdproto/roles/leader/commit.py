"""The leader's side of the `quorum` commit profile: form a voter group, take over, run votes (SPEC.md, section 16).

One voter leads a session in each view, which is like a Raft term. The leader first sends ENLIST to the group's members,
each of which promises the view and reports its log. With a majority it adopts the best log, and then proposes blocks
of tokens for a vote.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from dsdproto._images import transfer_timeout_s
from dsdproto.commit.ballot import Ballot, Member, Proposal
from dsdproto.commit.quorum import majority
from dsdproto.effects import LOCAL_NEAR as LOCAL_LINK
from dsdproto.effects import CancelTimer, Refuse, Send, SetTimer
from dsdproto.errors import PeerError
from dsdproto.registry import DismissReason, ErrorCode, Finish, Role, Scope
from dsdproto.roles.leader import ending, workers
from dsdproto.roles.leader._worker_selection import supports_contract
from dsdproto.roles.leader.links import Peer
from dsdproto.roles.leader.session import Key, Session
from dsdproto.roles.leader.state import ChannelOwner, LeaderState, unexpected
from dsdproto.wire.groups import join_group
from dsdproto.wire.messages import Block, Contract, Enlist, Enlisted, Error, Hello, Prepare, Vote

MAX_KNOWN_VOTERS = 64
"""Maximum number of current and past voters that a leader tracks."""


def track_voter(met: dict[bytes, Hello], hello: Hello) -> None:
    """Record that a voter connected or disconnected, by moving it to the end of ``met`` (clause Q-4)."""
    met.pop(hello.node_id, None)
    if Role.VOTER in hello.roles:
        met[hello.node_id] = hello
        if len(met) > MAX_KNOWN_VOTERS:
            del met[next(iter(met))]


def form_group(
    links: Mapping[int, Peer], met: Mapping[bytes, Hello], size: int, contract: Contract | None = None
) -> tuple[bytes, ...]:
    """Return a voter group: this node, connected voters, then past ones, each with leaders first (clause Q-4).

    :param met: known voters by node id, the most recently disconnected last.
    :param contract: the session's contract. Voters that do not support its parameters are excluded (clause S-PAR-1).

    Raises PeerError(QUORUM_UNAVAILABLE) if there are too few voters, or this node is not a voter (clause Q-3).
    """
    own = links[LOCAL_LINK].up.peer
    if Role.VOTER not in own.roles:
        text = (
            "this leader has no voter on its own node, so it cannot lead sessions whose tokens are "
            "committed by majority vote (commit profile `quorum`)"
        )
        raise PeerError(ErrorCode.QUORUM_UNAVAILABLE, "Q-3", text, scope=Scope.SESSION)
    here = {each.node_id: each.up.peer for each in links.values() if each.does(Role.VOTER)}
    here.pop(own.node_id)
    away = [hello for node_id, hello in reversed([*met.items()]) if node_id not in here]
    if contract is not None and not supports_contract(contract, ()):
        supporting = {each.node_id for each in links.values() if supports_contract(contract, each.up.features)}
        here = {node_id: hello for node_id, hello in here.items() if node_id in supporting}
        away = [hello for hello in away if supports_contract(contract, hello.features)]
    ranked = [*_leaders_first(here.values()), *_leaders_first(away)]
    group = (own.node_id, *(hello.node_id for hello in ranked))[:size]
    if len(group) < size or 1 + len(here) < majority(size):
        text = (
            f"no quorum: {1 + len(here)} voters are connected (leader included), {len(away)} more were seen since "
            f"the leader started; a group has {size}, and {majority(size)} of them must be connected"
        )
        raise PeerError(ErrorCode.QUORUM_UNAVAILABLE, "Q-4", text, scope=Scope.SESSION)
    return group


def _leaders_first(hellos: Iterable[Hello]) -> list[Hello]:
    return sorted(hellos, key=lambda hello: Role.LEADER not in hello.roles)


def begin(leader: LeaderState, session: Session, view: int, group: tuple[bytes, ...], now: float) -> None:
    """Ask the group to promise ``view``. ``session.chain`` must end at the last token known to be committed."""
    own = leader.links[LOCAL_LINK].node_id
    session.view = view
    session.ballot = Ballot.open(view, own, group, session.chain.position, now)
    leader.out.append(SetTimer(("commit", session.id), now + leader.config.vote_patience))
    disconnected = [node_id.hex()[:8] for node_id in group if _link_to(leader, node_id, own) is None]
    if disconnected and view == 0:
        leader.note(f"session started with disconnected voters: {', '.join(disconnected)}", session.id)
    enlist_members(leader, session, session.ballot, now)


def enlist_members(leader: LeaderState, session: Session, ballot: Ballot, now: float) -> None:
    """Send ENLIST to the connected members that have no channel yet."""
    assert session.answers is not None
    for member in ballot.to_ask():
        link = _link_to(leader, member.node_id, ballot.own)
        if link is None:
            continue
        key = (link, leader.open_channel(link))
        member.key, member.waiting = key, now + transfer_timeout_s(session.contract)
        leader.seats[key] = ChannelOwner(Role.VOTER, session)
        enlist = Enlist(
            session=session.id,
            contract=session.contract,
            group=join_group(tuple(ballot.members)),
            view=ballot.view,
            committed=ballot.committed,
            model=session.answers.model,
            profile=session.answers.profile,
            profile_text=session.answers.profile_text,
            max_drafters=session.allowed[0],
            followers=session.allowed[1] or None,
        )
        leader.out.append(Send(*key, enlist))


def _link_to(leader: LeaderState, node_id: bytes, own: bytes) -> int | None:
    if node_id == own:
        return LOCAL_LINK
    fits = (link for link, each in leader.links.items() if each.node_id == node_id and each.does(Role.VOTER))
    return next(fits, None)


# ---------------------------------------------------------------- messages


def from_voter(leader: LeaderState, session: Session, key: Key, message: object, now: float) -> None:
    """Handle a message from a group member. Raises PeerError for a protocol violation."""
    ballot = session.ballot
    assert ballot is not None
    member = ballot.by_key(key)
    match message:
        case Enlisted() if member.report is None:
            ballot.enlist(member, message, session.chain)
            if session.gathered:
                propose_gathered(leader, session, now)
                return
            if ballot.adopted:
                _catch_up_member(leader, session, ballot, member, now)
                return
            enlist_members(leader, session, ballot, now)
            if ballot.ready_to_adopt:
                _adopt(leader, session, ballot, now)
        case Vote() if member.report is not None:
            committed = ballot.vote(member, message)
            member.waiting = None if member.voted >= member.sent else now
            if committed:
                _committed(leader, session, ballot, committed, now)
        case Error():
            leader.note(f"voter {member.node_id.hex()[:8]} refused: {message.text}", session.id)
            member_gone(leader, session, key, now, f"refused: {message.text}")
            if message.code == ErrorCode.VIEW_STALE and session.id in leader.sessions:
                resign(leader, session, _error(ErrorCode.VIEW_STALE, "Q-43", message.text), now)
        case _:
            raise unexpected(message, "Q-24", "a voter")


def _adopt(leader: LeaderState, session: Session, ballot: Ballot, now: float) -> None:
    """Continue from the best log that the majority reported, and propose its uncommitted tokens again."""
    base = session.chain.position
    culprit = ballot.best
    try:
        finish = ballot.adopt(session.chain)
        for culprit in ballot.enlisted:
            assert culprit.report is not None
            ballot.check_known(culprit.report, session.chain)
    except PeerError as error:
        _contradicted(leader, session, culprit, error, now)
        return
    rest = session.chain.tokens_from(base)
    if rest or finish is not None:
        session.finish = None if finish is None else Finish(finish)
        ballot.propose(session.chain, finish, (), now)
    for member in ballot.enlisted:
        _catch_up_member(leader, session, ballot, member, now)
    if rest or finish is not None:
        ending.release_workers(leader, session)  # Release the workers of view 0, which received only the prompt.
        session.trie = leader.new_trie(session.chain)
    if finish is None:  # Otherwise it only remains to commit the end of the stream.
        _start_workers(leader, session, now)


def _start_workers(leader: LeaderState, session: Session, now: float) -> None:
    """Attach workers and start rounds, now that a majority has promised this view."""
    if session.verifier is None:
        workers.assign(leader, session, now)
    if session.id not in leader.sessions:
        return
    if session.verifier is None:
        workers.orphaned(leader, session, now)
    workers.attach_drafters(leader, session)
    workers.send_opened(leader, session)
    leader.mark_due(session)


def _contradicted(leader: LeaderState, session: Session, culprit: Member, error: PeerError, now: float) -> None:
    """Resign because two voters' log reports conflict. Another leader may be able to continue (clause Q-31)."""
    ballot = session.ballot
    assert ballot is not None and culprit.key is not None
    leader.refused += 1
    leader.seats.pop(culprit.key, None)
    leader.out.append(Refuse(*culprit.key, error))
    ballot.lost(culprit.key)
    resign(leader, session, _no_quorum(session, f"voter {culprit.node_id.hex()[:8]}: {error.text}"), now)


def _catch_up_member(leader: LeaderState, session: Session, ballot: Ballot, member: Member, now: float) -> None:
    assert member.key is not None
    prepare = ballot.catch_up(member, session.chain, session.finish)
    if prepare is not None:
        member.waiting = now
        leader.out.append(Send(*member.key, prepare))
    # Votes that came on an earlier channel may have committed what this member is sent only now.
    _tell(leader, session, ballot, member)


def _tell(leader: LeaderState, session: Session, ballot: Ballot, member: Member) -> None:
    """Send COMMIT to a member, if anything is committed in this view."""
    commit = ballot.commit(session.chain)
    member.untold = False
    if commit is not None and member.key is not None:
        leader.out.append(Send(*member.key, commit))


def tell_all(leader: LeaderState, session: Session) -> None:
    """Send the pending COMMITs for which no later block arrived to piggyback on (clause Q-39)."""
    assert session.ballot is not None
    for member in session.ballot.enlisted:
        if member.untold:
            _tell(leader, session, session.ballot, member)


def gather(leader: LeaderState, session: Session, block: Block, gather_for: float, now: float) -> None:
    """Buffer a verified block and propose it, unless another is expected soon enough to batch with (clause Q-36)."""
    ballot = session.ballot
    assert ballot is not None
    session.gathered.append(block)
    due = ballot.proposed_at + gather_for
    if session.finish is None and now + session.pace < due:
        leader.out.append(SetTimer(("gather", session.id), due))
    else:
        leader.out.append(CancelTimer(("gather", session.id)))
        propose(leader, session, now)


def propose_gathered(leader: LeaderState, session: Session, now: float) -> None:
    """Propose the buffered blocks, if any, without waiting for more."""
    if session.gathered:
        propose(leader, session, now)


def propose(leader: LeaderState, session: Session, now: float) -> None:
    """Send PREPARE for all tokens in ``session.chain`` after the last proposal, as one block."""
    ballot = session.ballot
    assert ballot is not None and ballot.adopted
    chain, finish, base = session.chain, session.finish, ballot.proposed_to
    blocks, session.gathered = tuple(session.gathered), []
    ballot.propose(chain, finish, blocks, now)
    prepare = Prepare(
        view=ballot.view,
        height=ballot.height,
        position=base,
        base=chain.digest_at(base),
        tokens=chain.tokens_from(base),
        digest=chain.digest,
        finish=finish,
    )
    for member in ballot.enlisted:
        assert member.key is not None
        if member.sent == 0:
            _catch_up_member(leader, session, ballot, member, now)
            continue
        if member.untold:
            _tell(leader, session, ballot, member)
        member.sent = ballot.height
        member.waiting = now if member.waiting is None else member.waiting
        leader.out.append(Send(*member.key, prepare))


def _committed(leader: LeaderState, session: Session, ballot: Ballot, committed: list[Proposal], now: float) -> None:
    if session.client is not None:
        leader.out += [Send(*session.client, block) for proposal in committed for block in proposal.blocks]
    ended = committed[-1].finish is not None
    for member in ballot.enlisted:
        if member.sent < ballot.committed_height:
            continue
        if ended or member.node_id == ballot.own:
            _tell(leader, session, ballot, member)
        else:  # COMMIT is nearly free when it is sent with the next block.
            member.untold = True
    if ended:
        ending.ended(leader, session)
    else:
        leader.out.append(SetTimer(("tell", session.id), now + leader.config.tell_within))
        leader.mark_due(session)


# ---------------------------------------------------------------- failures


def member_gone(leader: LeaderState, session: Session, key: Key, now: float, why: str = "is gone") -> None:
    """Handle the end of a member's channel. Losing the majority starts the resignation timeout (clause Q-43)."""
    ballot = session.ballot
    assert ballot is not None
    leader.seats.pop(key, None)
    had_majority = len(ballot.enlisted) >= ballot.majority
    own = ballot.members[ballot.own].key == key
    ballot.lost(key)
    if own:  # it promises a view once only, so there is no way back into this one (clause Q-15)
        resign(leader, session, _no_quorum(session, f"the voter of the leader's own node {why}"), now)
    if had_majority and len(ballot.enlisted) < ballot.majority:
        ballot.since = now


def tick(leader: LeaderState, session: Session, now: float) -> None:
    """Re-enlist unresponsive voters, and resign without a majority. Runs every ``vote_patience`` s (Q-43, Q-44)."""
    ballot = session.ballot
    assert ballot is not None
    timeout_s = leader.config.vote_patience
    for member in ballot.members.values():
        # Never time out the local voter: it is only as slow as this node's disk, and cannot be enlisted again.
        if member.key is None or member.waiting is None or member.node_id == ballot.own:
            continue
        if now - member.waiting >= timeout_s:
            error = _error(ErrorCode.COMPUTE_FAILED, "Q-44", f"the voter gave no answer in {timeout_s:g} s")
            leader.out.append(Refuse(*member.key, error))
            member_gone(leader, session, member.key, now)
    weak = not ballot.adopted or len(ballot.enlisted) < ballot.majority
    if weak and now - ballot.since >= leader.config.resign_after + transfer_timeout_s(session.contract):
        text = (
            f"no quorum: {len(ballot.enlisted)} of {len(ballot.members)} voters follow view {ballot.view}; "
            f"{ballot.majority} are needed"
        )
        resign(leader, session, _no_quorum(session, text), now)
        return
    enlist_members(leader, session, ballot, now)
    leader.out.append(SetTimer(("commit", session.id), now + min(timeout_s, leader.config.resign_after)))


def resign(leader: LeaderState, session: Session, error: PeerError, now: float) -> None:
    """Stop leading a session. Its voters look for another leader, where its client resumes."""
    leader.note(f"resigned from view {session.view}: {error.text}", session.id)
    begun = session.opened or session.view > 0
    ending.drop(leader, session, DismissReason.RESIGNED if begun else DismissReason.SESSION_ENDED)
    if session.client is not None:
        leader.out.append(Refuse(*session.client, error))


def _no_quorum(session: Session, text: str) -> PeerError:
    return _error(ErrorCode.QUORUM_LOST if session.opened else ErrorCode.QUORUM_UNAVAILABLE, "Q-43", text)


def _error(code: ErrorCode, clause: str, text: str) -> PeerError:
    return PeerError(code, clause, text, scope=Scope.SESSION)
