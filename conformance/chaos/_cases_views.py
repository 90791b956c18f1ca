"""Consensus cases that need a dedicated node: one with no peers yet, with specific roles, or that is restarted."""

from __future__ import annotations

from conformance.chaos._single_voter import PeerConnector, prepare_two_blocks, start_single_voter
from conformance.chaos.registering import chaos_case
from conformance.chaos.town import Town as ChaosCluster
from conformance.live._kit.client import Stream, resume_at
from conformance.live._kit.peer import Peer
from conformance.live._kit.quorum import ANOTHER_PROFILE, QUIET_S
from conformance.live._kit.verifier import MockVerifier
from conformance.live._kit.voter import MockVoter
from conformance.referee._vote_tally import members_of
from conformance.verdict import Inconclusive
from dsdproto.registry import DismissReason, ErrorCode, Finish, Role
from dsdproto.wire.messages import Open


async def _start_leader(t: ChaosCluster, *roles: Role, **config: int) -> PeerConnector:
    """Start a leader in the test cluster with a mock verifier. Return a connector for further mock peers."""
    node = await t.node("a", Role.LEADER, *roles, **config)  # type: ignore[arg-type]
    connector = PeerConnector(t, await t.wire("suite->a", node))
    peer = await t.link(
        connector.wire, Role.VERIFIER, identity=t.pool.authority.identity("v"), models=(t.model.offer(),)
    )
    if peer is None:
        raise Inconclusive("the verifier could not connect to the leader")
    t.nursery.start_soon(MockVerifier(t, peer, t.model).serve)  # type: ignore[arg-type]
    await peer.alive("H-2")
    return connector


async def _connect(connector: PeerConnector, role: Role) -> Peer:
    """Connect a mock peer with a certificate from the test cluster's CA, and wait for a PING round trip."""
    name = f"{role.name.lower()}-{len(connector.town.peers)}"
    peer = await connector.connect(role, identity=connector.town.pool.authority.identity(name), name=name)
    await peer.alive("H-2")
    return peer


async def _add_voters(connector: PeerConnector, count: int) -> None:
    for _ in range(count):
        connector.nursery.start_soon(
            MockVoter(connector, await _connect(connector, Role.VOTER), connector.town.model).serve
        )


async def _open(connector: PeerConnector) -> Stream:
    """Connect a mock client and send OPEN for a short `quorum` session."""
    client, session = await _connect(connector, Role.CLIENT), connector.town.session(quorum=True, max_tokens=2)
    message = Open(session=session.id, contract=session.contract, max_drafters=0, origins=0)
    return Stream(client, await client.open(message), session, origins=False)


@chaos_case("leader-without-voter", "A leader without the voter role refuses `quorum`, even with voters present", "Q-3")
async def leader_without_voter(t: ChaosCluster) -> None:
    connector = await _start_leader(t)
    await _add_voters(connector, 3)
    stream = await _open(connector)
    codes = [ErrorCode.QUORUM_UNAVAILABLE]
    # An implementation without any voter support may use another error code.
    if not any("voter" in node.stock.about.roles for node in t.nodes.values()):
        codes.append(ErrorCode.COMMIT_PROFILE_UNSUPPORTED)  # It need not implement `quorum` at all (clause K-1).
    await stream.peer.refused(stream.channel, "Q-3", *codes)


@chaos_case("four-of-five", "A leader with group size five opens no session with only four voters", "Q-1", "Q-4")
async def four_of_five(t: ChaosCluster) -> None:
    connector = await _start_leader(t, Role.VOTER, group_size=5)
    await _add_voters(connector, 3)
    stream = await _open(connector)
    await stream.peer.refused(stream.channel, "Q-4", ErrorCode.QUORUM_UNAVAILABLE)
    await _add_voters(connector, 1)
    stream = await _open(connector)
    t.trial.expect("Q-1", "wrong voter count in OPENED", 5, len(members_of((await stream.start()).group or b"")))
    await stream.finish()


@chaos_case(
    "voter-alone-restarts", "A voter without the leader role votes. After a restart it reports the target of the "
    "promised view and serves only committed tokens", "Q-3", "Q-45", "Q-51", role=Role.VOTER,
)  # fmt: skip
async def voter_alone_restarts(t: ChaosCluster) -> None:
    voter, group = await start_single_voter(t)  # A real voter, in a commit group with two mock leaders.
    leader = await group.lead()  # A mock leader gets the voter's promise for election term 0.
    log = await prepare_two_blocks(leader)
    await leader.dismiss(DismissReason.RESIGNED)
    # In term 3, announce different model numerics, and propose the stream's end without committing it.
    leader = await group.lead(3, peer=leader.peer, profile=ANOTHER_PROFILE, profile_text="text")
    await leader.prepare(log, (), int(Finish.CLOSED))
    await voter.crash()
    await voter.start()
    client = await group.t.connect(Role.CLIENT, identity=t.pool.authority.identity("client"), name="client")
    reader = await resume_at(client, group, group.session.prompt)
    opened = await reader.started(3)
    got = (opened.profile, opened.profile_text)
    problem = "a restarted voter's OPENED lacks ENLIST's `profile`"
    t.trial.expect("Q-45", problem, (ANOTHER_PROFILE, "text"), got, fields="profile profile_text")
    await client.silent(reader.channel, "Q-51", QUIET_S)
