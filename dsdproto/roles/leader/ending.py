"""End sessions and release their verifiers, drafters and voters (SPEC.md, clauses L-13 and Q-37).

A session is either committed by its leader alone, or replicated to a group of voters.
"""

from __future__ import annotations

from dsdproto.effects import CancelTimer, Key, Persist, Send
from dsdproto.policy._bounds import MAX_DEPARTED, forget_departed
from dsdproto.registry import DetachReason, DismissReason, Finish
from dsdproto.roles.leader import _drafting, _failover, audits, shared_prefixes
from dsdproto.roles.leader.receipts import receipt_of
from dsdproto.roles.leader.session import EndRecord, Session
from dsdproto.roles.leader.state import LeaderState
from dsdproto.wire.messages import Detach, Dismiss, End, Release


def end(leader: LeaderState, session: Session, finish: Finish) -> None:
    """End an unreplicated (`solo`) session. The client receives END once the end record is stored (clause K-3)."""
    drop(leader, session, DismissReason.SESSION_ENDED)
    assert session.client is not None
    record = EndRecord(session.id, int(finish), session.chain.position, session.chain.digest)
    leader.out.append(Persist(record, (Send(*session.client, _end_of(session, finish)),)))


def ended(leader: LeaderState, session: Session) -> None:
    """End a replicated (`quorum`) session whose final block is committed (clause Q-37)."""
    assert session.finish is not None
    drop(leader, session, DismissReason.SESSION_ENDED)
    if session.client is not None:
        leader.out.append(Send(*session.client, _end_of(session, session.finish)))


def drop(leader: LeaderState, session: Session, reason: DismissReason = DismissReason.RESIGNED) -> None:
    """Remove a session, release its verifiers and drafters and, if it is replicated, dismiss its voters."""
    leader.sessions.pop(session.id, None)
    if session.client is not None:
        leader.seats.pop(session.client, None)  # Unregister the client's channel.
    leader.finished += 1
    if session.rounds and session.since is not None:
        leader.turnover.ended(session.verified_at - session.since)  # Durations determine retry delays.
    if session.ballot is not None:
        dismiss(leader, session, reason)
        # The timers for the vote timeout, for batching blocks, and for a delayed COMMIT.
        leader.out += [CancelTimer((kind, session.id)) for kind in ("commit", "gather", "tell")]
    release_workers(leader, session)
    audits.ended(leader, session)
    leader.totals.add(session)
    _forget_departed_peers(leader)


def client_gone(leader: LeaderState, session: Session) -> None:
    """Handle a lost client. An open, replicated session continues, to be resumed at any voter (clause Q-53)."""
    if session.ballot is None or not session.opened:
        drop(leader, session, DismissReason.SESSION_ENDED)
        return
    if session.client is not None:
        leader.seats.pop(session.client, None)
    session.client = None


def release_workers(leader: LeaderState, session: Session) -> None:
    """Release the active and standby verifiers and the drafters, and cancel their timers (clause L-13).

    The drafters' response times and the verifier's cached prefix are remembered for later sessions.
    """
    _drafting.save_lags(session)
    session.trie.close()
    session.in_flight = None
    _failover.release_all(leader, session)
    if session.verifier is not None:
        if session.rounds:
            shared_prefixes.record_prefix(leader, session, session.verified_at)
        if session.verifier.key[0] in leader.links:
            leader.out.append(Send(*session.verifier.key, Release()))
        _failover.unseat_verifier(leader, session)
    for key in list(session.drafters):
        if key[0] in leader.links:
            leader.out.append(Send(*key, Detach(reason=int(DetachReason.SESSION_ENDED))))
        unseat_drafter(leader, session, key)
    for timer in ("drafts", "verifier", "answer"):
        leader.out.append(CancelTimer((timer, session.id)))


def unseat_drafter(leader: LeaderState, session: Session, key: Key) -> None:
    """Remove the drafter on this (link, channel) from the session, and unregister the channel."""
    leader.seats.pop(key, None)
    if session.drafters.pop(key, None) is not None and key[0] in leader.links:
        leader.links[key[0]].drafts -= 1


def dismiss(leader: LeaderState, session: Session, reason: DismissReason) -> None:
    """Dismiss the voters. One that lacks the committed end receives RESIGNED, not SESSION_ENDED (clause Q-37)."""
    ballot = session.ballot
    assert ballot is not None
    for member in ballot.members.values():
        if member.key is None:
            continue
        leader.seats.pop(member.key, None)
        lacks_end = session.opened and member.voted < ballot.height
        said = DismissReason.RESIGNED if lacks_end else reason
        leader.out.append(Send(*member.key, Dismiss(reason=int(said))))


def _end_of(session: Session, finish: Finish) -> End:
    return End(
        finish=int(finish),
        position=session.chain.position,
        digest=session.chain.digest,
        stats=session.stats(),
        receipt=receipt_of(session),
    )


def _forget_departed_peers(leader: LeaderState) -> None:
    """Bound the statistics by peer, to which each session can add entries."""
    queue = leader.audits
    if max(len(leader.totals.drafters), len(queue.verifiers), len(queue.full), len(queue.unable)) <= MAX_DEPARTED:
        return
    linked = {peer.node_id for peer in leader.links.values()}
    audited = {span.said_by for span in (*queue.waiting, *(each.part for each in queue.running.values()))}
    forget_departed(leader.totals.drafters, linked)
    forget_departed(queue.verifiers, linked | audited)
    forget_departed(queue.full, linked, keep=0)
    queue.unable &= linked
