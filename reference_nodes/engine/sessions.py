"""The steps of an engine's session on its node, shared by the subprocess and the HTTP sidecar."""

from __future__ import annotations

from dsdproto.effects import LOCAL_NEAR, Effect
from dsdproto.node import NodeMachine
from dsdproto.registry import Role
from dsdproto.roles._external_verifier import ExternalVerifier, drafts_after
from dsdproto.roles.client import Client, Clients
from dsdproto.roles.leader import Leader
from dsdproto.wire.messages import Contract


def open_session(
    verifier: ExternalVerifier, session: bytes, contract: Contract, max_drafters: int, machine: NodeMachine, now: float
) -> list[Effect]:
    """Open a session at this node's own leader."""
    verifier.expect(session, contract.parameters)
    client = Client(session, contract, max_drafters, False)
    effects = _clients(machine).open(client, LOCAL_NEAR, machine.channel(LOCAL_NEAR))
    return machine.perform(Role.CLIENT, effects, now)


def close_session(verifier: ExternalVerifier, session: bytes, machine: NodeMachine, now: float) -> list[Effect]:
    """Close a session, which releases its drafters."""
    effects = machine.perform(Role.CLIENT, _clients(machine).close(session), now)
    verifier.forget(session)
    return effects


def best_chain(
    verifier: ExternalVerifier, session: bytes, max_tokens: int, machine: NodeMachine
) -> tuple[int, tuple[int, ...]] | None:
    """Return (position, tokens) of the likeliest drafts after the engine's output, or None if the session has ended."""
    state = leader_of(machine).sessions.get(session)
    if state is None:
        return None
    # The engine does not wait for the leader, so skip the tokens sampled since the last verdict.
    newer_tokens = verifier.ahead(session)
    return state.trie.position + len(newer_tokens), drafts_after(state.trie, newer_tokens, max_tokens)


def leader_of(machine: NodeMachine) -> Leader:
    """Return the node's leader role."""
    leader = machine.roles[Role.LEADER]
    assert isinstance(leader, Leader)
    return leader


def _clients(machine: NodeMachine) -> Clients:
    clients = machine.roles[Role.CLIENT]
    assert isinstance(clients, Clients)
    return clients
