"""The engine seat: the verifier role of an engine that generates by itself and waits for nobody (SPEC.md, V-19).

A verifier computes when it is asked. An engine such as vLLM goes on whether a VERIFY is there or not. So its stream is
the truth, and each VERIFY is answered from it: what the engine has said since the last VERDICT walks down the tree, and
where it leaves the tree, that is the VERDICT. A tree that comes late is worth what is left of it::

    engine:   expect(session)    said(session, tokens) ...          forget(session)
    leader:          ASSIGN            VERIFY -> VERDICT ...                RELEASE

The engine's next drafts come out of the leader's trie, which knows more than the VERIFY that is open: see
:func:`drafts_after`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from dsdproto.effects import LOCAL_FAR, Effect, Event, Key, LinkDown, Received, Refuse, Send
from dsdproto.errors import PeerError
from dsdproto.prefix import PrefixChain
from dsdproto.registry import ErrorCode, Method
from dsdproto.roles.signing import check_notary
from dsdproto.roles.verifier.checks import check_target, check_verify, prefix_of
from dsdproto.session import finish_of, parameters_of, parents_of
from dsdproto.trie import DraftTrie
from dsdproto.wire.messages import Assign, Assigned, Contract, Error, ModelOffer, Release, Seat, Verdict, Verify

METHODS = (Method.COUPLED, Method.OWN)
"""The engine chooses its tokens itself: which rule it keeps to is known to whoever opens the session."""
UNKNOWN_MARGIN = 0


@dataclass(slots=True)
class _Seat:
    """One session at its leader."""

    key: Key
    contract: Contract
    chain: PrefixChain
    """up to the last VERDICT"""
    round: int = 0
    verify: Verify | None = None
    """not answered yet"""


@dataclass(slots=True)
class EngineSeats:
    """``handle(event, now) -> effects`` in the place of a verifier, for one engine.

    :param offer: of the engine's model. A name that no other verifier of the cluster has keeps the sessions here.
    :param max_nodes: largest tree that a leader may ask for: the drafts of one step of the engine.
    """

    offer: ModelOffer
    max_nodes: int
    streams: dict[bytes, list[int]] = field(default_factory=dict)
    """what the engine has said after the prompt, by session"""
    verdicts: int = 0
    accepted: int = 0
    """drafted tokens that the engine said too, whether it had the drafts in time or not"""
    _applied: dict[bytes, bytes | None] = field(default_factory=dict)
    """parameters of a contract that the engine applies by itself, by session"""
    _seats: dict[bytes, _Seat] = field(default_factory=dict)
    _by_key: dict[Key, bytes] = field(default_factory=dict)

    # ------------------------------------------------------------ the engine's side

    def expect(self, session: bytes, parameters: bytes | None = None) -> None:
        """The engine begins this session; no other is taken.

        :param parameters: of its contract, which the engine applies in its own arithmetic; drafters guess by them.
        """
        self.streams.setdefault(session, [])
        self._applied[session] = parameters

    def said(self, session: bytes, tokens: Sequence[int]) -> list[Effect]:
        """The engine has chosen ``tokens``, which come after all that it said before. Unknown sessions are fine."""
        effects: list[Effect] = []
        if session in self.streams:
            self.streams[session] += tokens
            self._settle(session, effects)
        return effects

    def forget(self, session: bytes) -> None:
        """The engine is done with it. Its leader is told by whoever opened the session, with CLOSE."""
        self.streams.pop(session, None)
        self._applied.pop(session, None)

    def ahead(self, session: bytes) -> list[int]:
        """What the engine has said since the last VERDICT."""
        seat = self._seats.get(session)
        stream = self.streams.get(session, [])
        return stream if seat is None else stream[seat.chain.position - len(seat.contract.prompt) :]

    # ------------------------------------------------------------ the leader's side

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Take one event. Never raises for anything that a peer did."""
        effects: list[Effect] = []
        match event:
            case Received(link, channel, message):
                key = (link, channel)
                try:
                    self._received(key, message, effects)
                except PeerError as error:
                    self._drop(key)
                    effects.append(Refuse(link, channel, error))
            case LinkDown():
                for key in [key for key in self._by_key if key[0] == event.link]:
                    self._drop(key)
        return effects

    def _received(self, key: Key, message: object, effects: list[Effect]) -> None:
        match message:
            case Assign():
                self._assign(key, message, effects)
            case Verify():
                session = self._by_key.get(key)
                if session is None:
                    raise PeerError(ErrorCode.SESSION_UNKNOWN, "V-1", "VERIFY in a channel without ASSIGN")
                seat = self._seats[session]
                if seat.verify is not None:
                    raise PeerError(ErrorCode.OVERLOADED, "V-3", "a VERIFY of this session is waiting already")
                check_verify(message, seat, self.max_nodes, self.offer.max_context)
                seat.round, seat.verify = message.round, message
                self._settle(session, effects)
            case Release() | Error():
                self._drop(key)
            case Seat():
                raise PeerError(ErrorCode.MODEL_UNAVAILABLE, "LY-2", "this verifier's engine cannot compute layers")
            case _:
                text = f"{type(message).__name__.upper()} is not what a leader sends to a verifier"
                raise PeerError(ErrorCode.MESSAGE_UNEXPECTED, "V-1", text)

    def _assign(self, key: Key, assign: Assign, effects: list[Effect]) -> None:
        stream = self.streams.get(assign.session)
        if key[0] != LOCAL_FAR or stream is None:
            text = f"{self.offer.name!r} computes its own engine's requests and no others"
            raise PeerError(ErrorCode.MODEL_UNAVAILABLE, "V-19", text)
        check_target(assign, self.offer, *METHODS)
        if assign.logprobs is not None:
            text = f"{self.offer.name!r} does not say how likely its tokens are"
            raise PeerError(ErrorCode.PARAMETERS_UNSUPPORTED, "S-23", text)
        check_notary(assign, None)
        if parameters_of(assign.contract) is not None and assign.contract.parameters != self._applied[assign.session]:
            text = f"{self.offer.name!r} applies what its own request asks for, not the parameters of a contract"
            raise PeerError(ErrorCode.PARAMETERS_UNSUPPORTED, "S-PAR-1", text)
        chain = prefix_of(assign, self.offer.max_context)
        if list(assign.committed) != stream[: len(assign.committed)]:
            raise PeerError(ErrorCode.PREFIX_UNKNOWN, "V-19", "the engine said something else than `committed`")
        self._seats[assign.session] = _Seat(key, assign.contract, chain)
        self._by_key[key] = assign.session
        answer = Assigned(
            model=self.offer.name,
            profile=self.offer.profile or bytes(32),
            profile_text=self.offer.profile_text or "",
            max_nodes=self.max_nodes,
            max_context=self.offer.max_context,
        )
        effects.append(Send(*key, answer))

    def _drop(self, key: Key) -> None:
        session = self._by_key.pop(key, None)
        if session is not None and self._seats[session].key == key:
            del self._seats[session]

    def _settle(self, session: bytes, effects: list[Effect]) -> None:
        """Answer the open VERIFY if the engine's tokens have left its tree, or ended the stream."""
        seat = self._seats.get(session)
        if seat is None or seat.verify is None:
            return
        verify = seat.verify
        below = {
            (parent, token): node
            for node, (parent, token) in enumerate(zip(parents_of(verify.tokens, verify.parents), verify.tokens), 1)
        }
        chain, node, depth = seat.chain.copy(), 0, 0
        for token in self.ahead(session):
            chain.append(token)
            finish = finish_of(seat.contract, chain, self.offer.max_context)
            child = below.get((node, token))
            if child is not None and finish is None:
                node, depth = child, depth + 1
                continue
            verdict = Verdict(
                round=verify.round,
                accepted=node if child is None else child,
                token=token if child is None else None,
                digest=chain.short,
                margin=UNKNOWN_MARGIN,
                finish=None if finish is None else int(finish),
            )
            seat.chain, seat.verify = chain, None
            self.verdicts += 1
            self.accepted += depth + (child is not None)
            effects.append(Send(*seat.key, verdict))
            return


def drafts_after(trie: DraftTrie, ahead: Sequence[int], most: int) -> tuple[int, ...]:
    """The likeliest chain of up to ``most`` draft tokens behind what the engine has said since the trie's root."""
    node: int | None = None
    for token in ahead:
        child = trie.children(node).get(token)
        if child is None:
            return ()
        node = child.id
    chain: list[int] = []
    while len(chain) < most and (below := trie.children(node)):
        best = min(below.values(), key=lambda child: (child.cost, child.id))
        chain.append(best.token)
        node = best.id
    return tuple(chain)
