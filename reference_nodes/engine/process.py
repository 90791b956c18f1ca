"""The process behind :class:`reference_nodes.engine.Drafts`: a node that leads an engine's sessions.

``python -m reference_nodes.engine.process JSON`` reads the engine's messages from stdin and exits at EOF. If its
configuration is unusable, it logs why and exits with :data:`reference_nodes.engine.drafts.REFUSED`.

The engine, such as vLLM, reports the start of a request (``BEGIN``), its new tokens (``SAMPLED``) and the end
(``END``). It identifies a request by a reusable slot and a serial number. The node collects drafts from the cluster,
and writes each session's best chain of draft tokens to that slot of a table in shared memory.
"""

from __future__ import annotations

import json
import logging
import signal
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import trio

from dsdpmodels.files.tokens import vocabulary
from dsdproto.effects import Effect
from dsdproto.errors import DsdpError
from dsdproto.node import NodeMachine
from dsdproto.policy.windows import AsTheyCome
from dsdproto.registry import Method, Role
from dsdproto.roles._external_verifier import ExternalVerifier
from dsdproto.roles.leader import LeaderConfig
from dsdproto.sampling import SamplingParameters
from dsdproto.sampling.adjust import parameters_from_floats
from dsdproto.session import chain_of
from dsdproto.wire.messages import Contract, ModelOffer
from dsdpsystem._stdin import open_stdin
from reference_nodes.client import make_contract
from reference_nodes.config import config_of
from reference_nodes.engine.drafts import BEGIN, END, HEADER_BYTES, REFUSED, SAMPLED
from reference_nodes.engine.request import EngineRequest, reopen_one
from reference_nodes.engine.sessions import best_chain
from reference_nodes.engine.shared_drafts import MAX_CHAIN_TOKENS, DraftTable
from reference_nodes.local.terminal_output import begin_log
from reference_nodes.node import open_node
from reference_nodes.running import Node

log = logging.getLogger("dsdp.engine")

GRAMMARS = "engine"
"""Grammar engine name in the model offer. Drafters interpret the grammar text with whichever library they have."""
POLL_INTERVAL_S = 0.001
"""Minimum seconds between checks for new drafts; well below any engine's forward pass."""
ENGINE_TIMEOUT_S = 7 * 86400.0
"""In effect no limit. A request may be queued or in prefill for minutes, and no other verifier could take it over."""
ROLES = ("client", "leader", "verifier")


@dataclass(slots=True)
class Service:
    """Session state of the node that serves one engine."""

    seats: ExternalVerifier
    """The verifier role, which turns the tokens that the engine samples into verdicts."""
    board: DraftTable
    """The shared-memory table from which the engine reads its drafts."""
    sessions: dict[int, bytes] = field(default_factory=dict)
    """Session id by slot."""
    serials: dict[int, int] = field(default_factory=dict)
    """Serial number of the request that currently uses each slot."""
    published: dict[int, tuple[int, tuple[int, ...]]] = field(default_factory=dict)
    """The chain last written to each slot: its position in the sequence, and its tokens."""
    _requests: dict[int, EngineRequest] = field(default_factory=dict)

    def take(self, kind: int, body: bytes, machine: NodeMachine, now: float) -> list[Effect]:
        """Handle one message from the engine."""
        if kind == BEGIN:
            return self._begin(json.loads(body), machine, now)
        numbers = np.frombuffer(body, np.int64)
        if kind == END:
            slot, serial = numbers.tolist()
            return self._end(slot, serial, now)
        assert kind == SAMPLED
        # Layout: the batch size n, then n slots, n serial numbers, n token counts, and all tokens.
        rows = int(numbers[0])
        slots, serials, counts = (numbers[1 + i * rows : 1 + (i + 1) * rows].tolist() for i in range(3))
        tokens, at, effects = numbers[1 + 3 * rows :].tolist(), 0, []
        for slot, serial, count in zip(slots, serials, counts):
            if count and self.serials.get(slot) == serial:
                effects += self._requests[slot].extend(tokens[at : at + count], now)
            at += count
        effects += reopen_one(self._requests.values(), now)
        self.sessions.update({slot: request.session for slot, request in self._requests.items()})
        self.publish(machine)
        return effects

    def _begin(self, request: Mapping[str, Any], machine: NodeMachine, now: float) -> list[Effect]:
        try:
            contract = contract_of(request, self.seats.offer)
            chain_of(contract)  # Validate the prompt: the engine may allow more token ids, and longer prompts.
        except DsdpError as error:
            log.warning("a request runs without drafts: %s", error)
            return []
        slot = request["slot"]
        opened = self._requests[slot] = EngineRequest(self.seats, machine, contract, request["max_drafters"])
        effects = opened.open(now)
        self.sessions[slot], self.serials[slot] = opened.session, request["serial"]
        return effects

    def _end(self, slot: int, serial: int, now: float) -> list[Effect]:
        if self.serials.get(slot) != serial:
            return []
        del self.sessions[slot]
        del self.serials[slot]
        self.published.pop(slot, None)
        return self._requests.pop(slot).close(now)

    def publish(self, machine: NodeMachine) -> None:
        """Publish the best chain of each session whose chain has changed."""
        for slot, session in self.sessions.items():
            chain = best_chain(self.seats, session, MAX_CHAIN_TOKENS, machine)
            if chain is not None and self.published.get(slot) != chain:
                self.published[slot] = chain
                self.board.publish(slot, self.serials[slot], *chain)


def contract_of(told: Mapping[str, Any], offer: ModelOffer) -> Contract:
    """Build a session contract from a JSON-decoded :class:`reference_nodes.engine.Request`."""
    adjustments = dict(told["weighs"])  # Logit adjustments, such as penalties and bias.
    adjustments["bias"] = {int(token): value for token, value in adjustments.get("bias", {}).items()}
    parameters = parameters_from_floats(**adjustments)
    if told["grammar"] is not None:
        kind, text = told["grammar"]
        parameters = replace(parameters, engine=GRAMMARS, kind=kind, grammar=text.encode())
    contract = make_contract(
        (offer.vocabulary_size, offer.vocabulary_digest),
        told["prompt"],
        max_tokens=told["max_tokens"],
        sampling=SamplingParameters.from_floats(told["temperature"], told["top_k"], told["top_p"]),
        seed=told["seed"],
        stop_tokens=told["stop_tokens"],
        model=offer.name,
        parameters=parameters,
    )
    if told["coupled"]:  # The engine uses DSDP's seeded sampler instead of its own.
        return contract
    return replace(contract, sampling=replace(contract.sampling, method=int(Method.OWN)))


def offer_of(told: Mapping[str, Any]) -> ModelOffer:
    """Build a model offer from the ``offer`` argument of :class:`reference_nodes.engine.Drafts`. Raises ModelError."""
    offer = dict(told)
    if folder := offer.pop("tokenizer", None):
        offer["vocabulary_size"], offer["vocabulary_digest"] = vocabulary(Path(folder))
    else:
        offer["vocabulary_digest"] = bytes.fromhex(offer["vocabulary_digest"])
    return ModelOffer(role=int(Role.VERIFIER), grammars=GRAMMARS, **offer)


def leader_config(most: int, slots: int) -> LeaderConfig:
    """Return leader settings for an engine that verifies ``most`` drafts per step for each of ``slots`` requests."""
    # Chains extend beyond the tokens being verified, to cover the engine's next step and the one after it.
    return LeaderConfig(
        max_sessions=slots,
        credit=MAX_CHAIN_TOKENS,
        window=most,
        width=1,
        never_slower=False,
        answer_patience=ENGINE_TIMEOUT_S,
        window_policy=partial(AsTheyCome, most),
    )


async def serve(told: Mapping[str, Any]) -> None:
    """Run the node with the JSON-decoded settings from the command line, until stdin ends."""
    verifier = ExternalVerifier(offer_of(told["offer"]), told["most"])
    config = replace(config_of({**told["config"], "roles": ROLES}), leader=leader_config(told["most"], told["slots"]))
    service = Service(verifier, DraftTable(Path(told["board"]), told["slots"]))
    async with open_node(config, seats=verifier) as node, trio.open_nursery() as nursery:
        nursery.start_soon(_publish_drafts, service, node)
        await _read_messages(service, node)
        nursery.cancel_scope.cancel()


async def _read_messages(service: Service, node: Node) -> None:
    received = bytearray()
    async with open_stdin() as pipe:
        while data := await pipe.receive_some(1 << 20):
            received += data
            while len(received) >= HEADER_BYTES:
                kind, length = (int.from_bytes(received[at : at + 8], "little") for at in (0, 8))
                if len(received) < HEADER_BYTES + length:
                    break
                body = bytes(received[HEADER_BYTES : HEADER_BYTES + length])
                del received[: HEADER_BYTES + length]
                await node.host.call(partial(_handle_message, service, kind, body))


def _handle_message(service: Service, kind: int, body: bytes, machine: NodeMachine, now: float) -> list[Effect]:
    return service.take(kind, body, machine, now)


async def _publish_drafts(service: Service, node: Node) -> None:
    """Publish drafts that arrive between two engine steps.

    Wakes only on a message, because every wake-up of this process may preempt the engine.
    """
    seen = 0
    while True:
        await node.host.until_message(seen)
        seen = node.host.messages
        service.publish(node.host.machine)
        await trio.sleep(POLL_INTERVAL_S)


def main() -> None:
    begin_log(logging.WARNING, "DSDP %(levelname)s %(name)s: %(message)s")
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # exit together with the engine, when stdin closes
    try:
        trio.run(serve, json.loads(sys.argv[1]))
    except DsdpError as error:
        log.error("the engine runs without drafts: %s", error)
        sys.exit(REFUSED)


if __name__ == "__main__":
    main()
