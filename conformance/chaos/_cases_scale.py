"""Cases `scale/*`: every role works at the sizes of real models and engines, and at the volume that it must accept.
The roles that store or resume sessions repeat this across each of their recoveries.

Most need a node of their own, either to configure it or because they use up its capacity.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from conformance.case import Rung as SuiteLevel
from conformance.chaos._clients import client_config
from conformance.chaos._configured import connected_to
from conformance.chaos.town import Town as ChaosCluster
from conformance.live._kit.dimensions import SCALE, register
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.serving import MockServer, serve, serve_resumable
from conformance.live._kit.links import FLOOD_FRAMES
from conformance.live._kit.register import Recovery
from conformance.live._kit.sessions import MAX_CONTEXT
from conformance.live._kit.workloads import DRIVERS, TakeoverDriver, Workload, whole_stream
from conformance.reach._responses import outcomes_of
from conformance.reach.dial import Dial
from conformance.verdict import Failed, Skipped
from dsdproto.registry import MAX_NODES, Role

MODELS = {"qwen3": (151_936, 40_960), "gemma3": (262_208, 131_072)}
"""Rows of the output head, and context length. TM-1 stands in for the weights."""
MAX_PREFILL = 1 << 16
"""A verifier's longer contexts are not filled: the time of a chunked prefill can grow quadratically, even with TM-1."""
SHORT_SESSIONS = [
    Workload(steps=(1, 2, 4, 8, 9), sampling=sampling, stop_token=True)
    for sampling in ({"temperature": 0}, {"top_k": 20, "top_p": 62_259})
]
DEFAULT_VOCABULARY = 4096
MAX_BLOCK_TOKENS = MAX_NODES + 1
ENGINE_LENGTHS = tuple(1 << bits for bits in range(4, 14))
"""From a KV cache block of 16 tokens, through prefill chunks and sliding windows, to a batch of 8,192."""
MESSAGES = FLOOD_FRAMES + FLOOD_FRAMES // 10
"""More than any flood allowance (C-11), so that a node fails if it charges productive messages to it."""
MAX_SESSIONS = 260
"""Bounds the run time for a node that accepts more."""
CLAUSES = {
    Role.CLIENT: "S-8 S-10",
    Role.LEADER: "S-8 S-17 V-4 D-7",
    Role.DRAFTER: "D-4 D-7 D-10",
    Role.VERIFIER: "V-4 V-10 S-9",
    Role.VOTER: "Q-24 Q-25 Q-50",
    Role.STAGE: "LY-4 LY-5",
}
RECOVERIES = {
    Role.CLIENT: {Recovery.RESUME: "Q-50 Q-53"},
    Role.LEADER: {Recovery.REASSIGNMENT: "L-4", Recovery.TAKEOVER: "Q-41 Q-31", Recovery.RESTART: "Q-41 Q-60 Q-61"},
    Role.DRAFTER: {Recovery.REASSIGNMENT: ""},
    Role.VERIFIER: {Recovery.REASSIGNMENT: ""},
    Role.VOTER: {Recovery.RESTART: "Q-17 Q-60 Q-61"},
}
"""Each role's recoveries, with the clauses that they add. A stage keeps nothing when its head leaves."""


def takes_over(role: Role, recovery: Recovery | None) -> bool:
    return role is Role.LEADER and recovery in (Recovery.TAKEOVER, Recovery.RESTART)


def model_workloads(role: Role, context: int, recovery: Recovery | None = None) -> list[Workload]:
    """Return short sessions, and sessions that fill ``context``, unless it is 0."""
    # A leader that runs from the start commits only what its verifier computes, which takes the suite too long.
    has_log = recovery is not None and (role is not Role.LEADER or takes_over(role, recovery))
    workloads = [replace(workload, committed=8 * has_log) for workload in SHORT_SESSIONS]
    if context:
        room = context - Workload(prompt=0).context
        workloads.append(Workload(prompt=room - 8 * has_log, committed=8 * has_log))
        if has_log:
            workloads.append(Workload(prompt=8, committed=room - 8))
    return [replace(workload, recovery=recovery) for workload in workloads]


def length_workloads(role: Role) -> list[Workload]:
    """Return sessions whose prefixes and messages end just before, at and just after each engine length."""
    lengths = [length + offset for length in ENGINE_LENGTHS for offset in (-1, 0, 1)]
    # A client has to be restarted for each prompt.
    workloads = [Workload(prompt=length) for length in (ENGINE_LENGTHS if role is Role.CLIENT else lengths)]
    if role in (Role.DRAFTER, Role.VERIFIER):
        workloads += [Workload(prompt=length // 2, committed=length // 2) for length in ENGINE_LENGTHS]
    return [*workloads, Workload(steps=tuple(length for length in lengths if length <= MAX_NODES))]


async def on_shared_node(t: LiveHarness, *, workloads: Sequence[Workload]) -> None:
    driver = DRIVERS[t.role](t, t.own_model(), max(workload.context for workload in workloads))
    await driver.connect()
    await driver.run(workloads)


async def on_own_node(t: ChaosCluster, *, role: Role, workloads: Sequence[Workload], vocabulary: int = 0) -> None:
    """Start a node for the workloads. Raise Skipped if ``vocabulary`` is given and it offers another size."""
    t.model = replace(t.model, v=vocabulary or DEFAULT_VOCABULARY)
    if role is Role.CLIENT:
        for workload in workloads:
            await _run_client(t, workload)
        return
    context = max(MAX_CONTEXT, *(workload.context for workload in workloads))
    recovery = workloads[0].recovery
    roles = (Role.LEADER, Role.VOTER) if takes_over(role, recovery) else (role,)
    node = await t.node("n", *roles, crashes=recovery is Recovery.RESTART, target=t.model.name, max_context=context)

    async def restart() -> None:
        await node.crash()
        try:
            await node.start()
        except Failed as failure:
            raise failure.restated("Q-61", "the node does not restart from its own store") from failure
        assert node.address is not None
        live.site.dial = Dial(*node.address, t.pool.authority)

    async with connected_to(node) as live:
        driver = (TakeoverDriver if takes_over(role, recovery) else DRIVERS[role])(live, t.model, context, restart)
        await driver.connect()
        if vocabulary and not (driver.model.known and driver.model.v == vocabulary):
            raise Skipped(f"the node does not offer the configured model, with {vocabulary} tokens")
        await driver.run(workloads)


async def _send_blocks(server: MockServer, counts: Sequence[int]) -> None:
    for count in counts:
        if len(server.session.committed) < len(server.stream):
            await server.send(count)


async def _run_client(t: ChaosCluster, workload: Workload) -> None:
    """Start a client that requests the workload's session, serve it, and check what the client reports."""
    request = workload.session(t.rng, t.model)
    config = {**client_config(request), **workload.sampling, "stop_tokens": list(request.contract.stop_tokens)}
    client = await t.node(f"client-{len(t.nodes) + 1}", Role.CLIENT, session=config)
    async with connected_to(client) as live:
        server = await (serve_resumable if workload.recovery else serve)(live)
        session = server.session
        sizes = (session.model.v, len(session.prompt), session.contract.max_tokens)
        if sizes != (t.model.v, workload.prompt, request.contract.max_tokens):
            raise Skipped("the client's OPEN does not have the configured vocabulary, prompt length and `max_tokens`")
        session.max_context = workload.context
        server.stream, server.finish = whole_stream(replace(session, committed=request.committed))
        await server.start()
        steps = workload.steps
        if workload.recovery:
            first, second = workload.halves()
            log = [min(MAX_BLOCK_TOKENS, left) for left in range(workload.committed, 0, -MAX_BLOCK_TOKENS)]
            async with server.peer.batch():
                await _send_blocks(server, (*log, *first.steps))
            await server.interrupt()
            await server.start()
            steps = second.steps
        async with server.peer.batch():
            await _send_blocks(server, steps)
            await server.say(server.end_of())
        await server.peer.alive("S-8")
        outcomes = {outcome.get("session"): outcome for outcome in outcomes_of(await client.stop(wait=5.0))}
    outcome = outcomes.get(session.id.hex(), {})
    after = f"after a prompt of {workload.prompt} tokens, the client"
    t.trial.expect("S-8", f"{after} reports other tokens than it received", session.committed, outcome.get("tokens"))
    t.trial.expect("S-10", f"{after} does not report the stream as complete", server.finish, outcome.get("finish"))


def _register(role: Role, name: str, title: str, workloads: Sequence[Workload], vocabulary: int = 0) -> None:
    check = partial(on_own_node, role=role, workloads=workloads, vocabulary=vocabulary)
    clauses, extension = CLAUSES[role], ""
    if recovery := workloads[0].recovery:
        name, title = f"{name}-after-{recovery}", f"{title} (after a {recovery})"
        clauses += f" {RECOVERIES[role][recovery]}"
        extension = "" if recovery is Recovery.REASSIGNMENT else "quorum"
    register(SCALE, role, name, title, clauses, check, rung=SuiteLevel.CHAOS, timeout=180.0, extension=extension)


for _role in Role:
    _recoveries = (None, *RECOVERIES.get(_role, ()))
    for _name, (_vocabulary, _context) in MODELS.items():
        _filled = _context if _role is not Role.VERIFIER or _context <= MAX_PREFILL else 0
        _title = f"A vocabulary of {_vocabulary:,} tokens" + f", and a full context of {_context:,}" * bool(_filled)
        for _recovery in _recoveries:
            _register(_role, _name, _title, model_workloads(_role, _filled, _recovery), _vocabulary)

    _title = "Prefixes and messages end around the block and batch sizes of engines"
    if _role in (Role.CLIENT, Role.VOTER):  # A client's prompt is configured, and a voter keeps finished sessions.
        _register(_role, "lengths", _title, length_workloads(_role))
    else:  # At level 3, this also reaches a real engine through --dial.
        _check = partial(on_shared_node, workloads=length_workloads(_role))
        register(SCALE, _role, "lengths", _title, CLAUSES[_role], _check, timeout=180.0)

    for _recovery in _recoveries:
        if takes_over(_role, _recovery):
            continue  # What it takes over in volume is what a voter restores.
        _title = "A session's messages come as fast as flow control allows"
        _workload = Workload(steps=(1,) * MESSAGES, pipelined=True, credit=MESSAGES, recovery=_recovery)
        _register(_role, "messages", _title, [_workload])
        if _role not in (Role.CLIENT, Role.STAGE):  # These have one session per link.
            _title = "All the sessions that the node accepts are active at once"
            _workload = Workload(steps=(2, 2) if _recovery else (2,), sessions=MAX_SESSIONS, credit=8)
            _register(_role, "sessions", _title, [replace(_workload, recovery=_recovery)])
