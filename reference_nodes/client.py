"""Sessions for applications: open one on a node, read its stream.

::

    async with open_session(node, contract) as session:
        async for item in session:
            if isinstance(item, Committed): show(item.tokens)
    print(session.result.finish, session.tokens)

The node may be the leader itself (nothing touches the network then), or a node whose only role is client. Any number of
sessions run at once, also over one link. A session of the `quorum` profile survives the loss of its leader: the
iterator says Interrupted, then Resumed, and goes on where it was (:mod:`reference_nodes.resume`).
"""

from __future__ import annotations

import logging
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import trio

from dsdproto.effects import Effect
from dsdproto.errors import LocalError
from dsdproto.node import NodeMachine
from dsdproto.registry import (
    DEFAULT_RETENTION_S,
    MAX_RETENTION_S,
    SESSION_ID_BYTES,
    CommitProfile,
    Feature,
    Method,
    Role,
)
from dsdproto.roles.client import (
    Client,
    Clients,
    ClientState,
    Committed,
    Completed,
    Failed,
    Interrupted,
    Resumed,
    Started,
)
from dsdproto.sampling import SamplingParameters
from dsdproto.wire.messages import Contract, Image, Sampling
from dsdproto.wire.parameters import Parameters, encode_parameters
from reference_nodes.resume import keep_going
from reference_nodes.running import Node
from reference_nodes.sessions import Item, NoLeader, Session, SessionBook, SessionFailed, rest_of

__all__ = [
    "LEADER_WAIT",
    "PATIENCE",
    "Committed",
    "Completed",
    "Failed",
    "Interrupted",
    "Item",
    "NoLeader",
    "Resumed",
    "Session",
    "SessionBook",
    "SessionFailed",
    "Started",
    "end_session",
    "make_contract",
    "open_session",
]

log = logging.getLogger("dsdp.client")

LEADER_WAIT = 10.0
PATIENCE = 30.0
CUT_PATIENCE = 4
"""Times its patience that an answer waits for a link that fell silent."""
MAX_RECONNECTS = 5
"""In a row without a new token. A request that crashes its leader must not be sent for ever."""


def make_contract(
    vocabulary: tuple[int, bytes],
    prompt: Sequence[int],
    *,
    max_tokens: int,
    sampling: SamplingParameters | None = None,
    seed: int = 0,
    stop_tokens: Sequence[int] = (),
    model: str = "",
    profile: bytes | None = None,
    commit_profile: CommitProfile = CommitProfile.SOLO,
    parameters: Parameters | None = None,
    images: Sequence[Image] = (),
) -> Contract:
    """A contract for coupled sampling.

    :param vocabulary: (size, digest), from :func:`dsdpmodels.files.tokens.vocabulary_of`.
    :param sampling: greedy if left out.
    :param seed: u64, of the noise; without effect in greedy sampling.
    :param model: name of the target; empty: any with this vocabulary.
    :param profile: numeric profile that the stream must come from; None: any.
    :param commit_profile: QUORUM: the stream survives any minority of its leader's group of voters.
    :param parameters: a grammar, logit bias, penalties; only leaders and verifiers that know them take such a session.
        For those that a user types see :func:`dsdproto.sampling.adjust.parameters_from_floats`.
    :param images: the prompt's images, with their rows attached. They need a ``model`` (clause IM-1).
    """
    sampling, parameters = sampling or SamplingParameters(), parameters or Parameters()
    if sampling.min_p_q16 and parameters.min_p is None:
        parameters = replace(parameters, min_p=sampling.min_p_q16)
    return Contract(
        prompt=tuple(prompt),
        sampling=Sampling(
            method=int(Method.COUPLED),
            temperature=sampling.temperature_q16,
            top_k=sampling.top_k,
            top_p=sampling.top_p_q16,
            seed=seed,
        ),
        max_tokens=max_tokens,
        stop_tokens=tuple(sorted(set(stop_tokens))),
        vocabulary_size=vocabulary[0],
        vocabulary_digest=vocabulary[1],
        model=model,
        commit_profile=int(commit_profile),
        profile=profile,
        parameters=None if parameters == Parameters() else encode_parameters(parameters),
        images=tuple(images) or None,
    )


@asynccontextmanager
async def open_session(
    node: Node,
    contract: Contract,
    *,
    max_drafters: int = 8,
    origins: bool = True,
    leader: bytes | None = None,
    wait: float = LEADER_WAIT,
    patience: float = PATIENCE,
    domain: bytes | None = None,
    followers: int = 0,
    logprobs: int | None = None,
    receipt: bool = False,
    cut_for: float = 0.0,
    guest: bytes | None = None,
    remember: bool = False,
    retention_s: float | None = None,
    disk: bool | None = None,
    branches: Sequence[int] = (),
) -> AsyncIterator[Session]:
    """Open a session through ``node``, which must have the client role. Leaving the block early closes the session.

    :param max_drafters: 0 decodes on the target alone.
    :param origins: say who proposed each token.
    :param leader: node id to open it on; None: this node itself if it leads, else any leader that it is connected to.
        Under `quorum` another leader takes its place if it is lost before it answers.
    :param wait: seconds to wait for a leader.
    :param patience: seconds without a new token after which an interrupted session of the `quorum` profile fails.
    :param domain: 32 bytes: sessions of one domain may go on from what a verifier has computed of each other's text, so
        the time to the first token tells them of it; zeros: nobody's. None: those of this node, whichever leaders they
        have (clause V-20).
    :param followers: further verifiers that may read the text along, so that the stream does not pause when its own is
        lost or leaves; the leader has them do so where a new prefill would take long (clause V-14). With 0, no
        other machine helps with the prefill either (clause PF-5).
    :param logprobs: say in ``Committed.logprobs`` how likely each token was, and so many of the likeliest in its place,
        20 at most (clause S-23). Not under `quorum`.
    :param receipt: have the verifiers sign the stream: what they signed is then in ``session.result.receipt``, and
        :func:`reference_nodes.receipts.receipt_of` makes a file of it (clause S-24). Not under `quorum`.
    :param cut_for: seconds to wait for a link that fell silent. The stream then goes on, between Interrupted and
        Resumed; under `solo` its figures are those of the part behind the cut. A link that was reset is waited for
        too, but no longer than ``patience``: that is also how a leader's crash looks.
    :param guest: node id of a guest of the leader that may draft for this session, and so reads it (clause G-4).
    :param remember: drafters may keep the answer for an hour, and draft later sessions of its domain from it. Whoever
        opens one of those can find out what it said (clause RM-1).
    :param retention_s: seconds for which verifiers and drafters may cache the text in memory, if that is over the
        default of ten minutes. It is capped at a day and by each node's ``max_retention_s`` (clause RT-2).
    :param disk: whether verifiers may store the prefix on disk, encrypted (clause DK-1). None: as the node's
        ``allows_disk`` says. A guest's prefix is never stored.
    :param branches: lengths of the prompt's prefixes that later prompts are likely to share, such as the system prompt.
        Models with windows or recurrent layers keep a checkpoint at the first and the last (clause CP-3).

    Raises :class:`NoLeader`, and LocalError for a contract that the protocol does not allow.
    """
    if Role.CLIENT not in node.host.machine.roles:
        raise LocalError("open_session() needs a node with the client role")
    if any(image.data is None for image in contract.images or ()):
        raise LocalError("open_session() needs the rows of every image of the contract")
    quorum = contract.commit_profile == CommitProfile.QUORUM
    if quorum and logprobs is not None:
        raise LocalError("logprobs require the commit profile `solo` (no replication): voters do not store them")
    if quorum and receipt:
        raise LocalError("receipts require the commit profile `solo` (no replication): voters do not store signatures")
    link = await node.leader_link(leader, wait, voting=quorum, features=_needed(contract, logprobs, receipt))
    if domain is None and node.identity is not None:
        domain = node.identity.secret("dsdp domain")
    client = _client(contract, max_drafters, origins, domain, followers)
    client.logprobs, client.receipt, client.guest, client.remember = logprobs, receipt, guest, remember
    if guest is None:
        retention_s = max(retention_s or 0, node.config.retention_s)
        client.disk = node.config.allows_disk if disk is None else disk
    inside = sorted(at for at in branches if 0 < at < len(contract.prompt))
    client.branches = tuple(sorted({*inside[:1], *inside[-1:]}))
    retention_s = min(retention_s or 0, node.config.max_retention_s, MAX_RETENTION_S)
    client.retention_s = int(retention_s) if retention_s >= DEFAULT_RETENTION_S + 1 else None
    session = Session(client, elsewhere=quorum, reopened=cut_for > 0 and not quorum)
    node.book.sessions[session.id] = session
    keeper, far = trio.CancelScope(), node.peers.links.get(link)
    try:
        await _open_at(node, session, link)
        if quorum:
            node.nursery.start_soon(_keep, node, session, patience, cut_for, keeper)
        elif far is not None and session.reopened:
            node.nursery.start_soon(_outlast_cuts, node, session, far.peer_id, patience, cut_for, keeper)
        yield session
    finally:
        keeper.cancel()
        del node.book.sessions[session.id]
        if not session.client.over:
            with trio.CancelScope(shield=True), trio.move_on_after(1.0):
                await _close(node, session.id)


async def end_session(node: Node, session: Session) -> None:
    """Ask for no more tokens. What is committed by then still comes, and then Completed, with the stream's figures."""
    session.reopened = False
    if session.cut is not None:
        session.fail(session.cut)
    await _close(node, session.id)


def _needed(contract: Contract, logprobs: int | None = None, receipt: bool = False) -> tuple[Feature, ...]:
    """Features without which a session may not be opened (clauses S-PAR-1, S-23, S-24, IM-2)."""
    wanted = {
        Feature.PARAMETERS: contract.parameters is not None,
        Feature.IMAGES: contract.images is not None,
        Feature.LOGPROBS: logprobs is not None,
        Feature.RECEIPTS: receipt,
    }
    return tuple(feature for feature, needed in wanted.items() if needed)


def _client(contract: Contract, max_drafters: int, origins: bool, domain: bytes | None, followers: int) -> Client:
    return Client(os.urandom(SESSION_ID_BYTES), contract, max_drafters, origins, domain=domain, followers=followers)


async def _keep(node: Node, session: Session, patience: float, cut_for: float, scope: trio.CancelScope) -> None:
    """As long as the session lasts: another leader before OPENED, another voter after it."""
    with scope:
        while not session.over or session.unheard is not None:
            if session.unheard is not None:
                await _open_elsewhere(node, session, patience)
            elif session.client.state is ClientState.INTERRUPTED:
                await keep_going(node, session, patience, cut_for)
            else:
                await session.change()


async def _outlast_cuts(
    node: Node, session: Session, leader: bytes, patience: float, cut_for: float, scope: trio.CancelScope
) -> None:
    """As long as a `solo` session lasts: after each cut, the rest of it in a session of its own."""
    received, reconnects = 0, 0
    offers = [offer for each in node.links_to() if each.peer and each.peer_id == leader for offer in each.peer.models]
    with scope, suppress(trio.BrokenResourceError):  # The node has ended, which is told by whoever ended it.
        while not session.over:
            if (failure := session.cut) is None:
                await session.change()
                continue
            if len(session.tokens) > received:
                received, reconnects = len(session.tokens), 0
            if (reconnects := reconnects + 1) > MAX_RECONNECTS:
                return session.fail(replace(failure, text=f"{failure.text}, {reconnects} times without a new token"))
            seconds = min(patience, cut_for) if session.silent_since is None else cut_for
            old, contract, link = session.client, session.contract, None
            with trio.move_on_after(seconds):
                features = _needed(contract, old.logprobs, old.receipt)
                link = await node.leader_again(leader, session.opened, features, offers)
            if session.cut is None:  # Its reader wants no more.
                return
            if link is None:
                return session.fail(replace(failure, text=f"{failure.text}; it did not come back in {seconds:g} s"))
            if session.opened is not None:
                contract = rest_of(contract, session.opened, session.tokens, old.receipt)
            fresh = _client(contract, old.max_drafters, old.origins, old.domain, old.followers)
            fresh.logprobs, fresh.receipt, fresh.guest = old.logprobs, old.receipt, old.guest
            fresh.remember = old.remember
            fresh.retention_s, fresh.disk, fresh.branches = old.retention_s, old.disk, old.branches
            node.book.sessions[fresh.session] = node.book.sessions.pop(old.session)
            session.go_on(fresh)
            try:
                await _open_at(node, session, link)
            except NoLeader:  # The new link has ended too.
                session.cut = failure


async def _open_elsewhere(node: Node, session: Session, patience: float) -> None:
    """The leader was lost before it answered. Nothing was delivered, so a session of a new name says the same (S-20).

    Not under the old name: voters may hold it, and one of them may lead it by now.
    """
    failure, old = session.unheard, session.client
    assert failure is not None
    log.info("session %s failed before it was opened (%s); opening another", old.session.hex()[:8], failure.text)
    try:
        link = await node.leader_link(None, patience, voting=True, features=_needed(old.contract))
        del node.book.sessions[old.session]
        fresh = _client(old.contract, old.max_drafters, old.origins, old.domain, old.followers)
        fresh.guest, fresh.remember = old.guest, old.remember
        fresh.retention_s, fresh.disk, fresh.branches = old.retention_s, old.disk, old.branches
        session.client, session.unheard = fresh, None
        node.book.sessions[session.id] = session
        await _open_at(node, session, link)
    except NoLeader:
        session.fail(failure)
    except trio.BrokenResourceError:
        return  # the node has ended, which is told by whoever ended it


async def _open_at(node: Node, session: Session, link: int) -> None:
    up = node.host.machine.links.get(link)
    session.leader = up and up.peer.node_id
    await node.host.call(lambda machine, now: _open(machine, session.client, link, now))


def _open(machine: NodeMachine, client: Client, link: int, now: float) -> list[Effect]:
    clients = machine.roles[Role.CLIENT]
    assert isinstance(clients, Clients)
    try:
        channel = machine.channel(link)
    except LocalError as error:
        raise NoLeader("the link to the leader was lost before the session could be opened.") from error
    return machine.perform(Role.CLIENT, clients.open(client, link, channel, machine.links[link].features), now)


async def _close(node: Node, session: bytes) -> None:
    def close(machine: NodeMachine, now: float) -> list[Effect]:
        clients = machine.roles[Role.CLIENT]
        assert isinstance(clients, Clients)
        return machine.perform(Role.CLIENT, clients.close(session), now)

    try:
        await node.host.call(close)
    except trio.BrokenResourceError:
        return  # the node has ended, and the session with it
