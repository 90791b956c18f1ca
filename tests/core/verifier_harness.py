"""Drive one verifier without a leader."""

from __future__ import annotations

from typing import Any

from dsdproto.effects import Compute, Effect, LinkUp, Received, Send
from dsdproto.registry import Feature, GrammarKind, Method, Role
from dsdproto.roles.verifier import Verifier, VerifierConfig
from dsdproto.roles.work import GrammarDone, GrammarWork
from dsdproto.sampling.grammar import TableEngine
from dsdproto.wire.messages import Assign, Contract, Hello, ModelOffer, Sampling
from dsdproto.wire.parameters import Parameters, encode_parameters
from tests.support.wire_samples import sample

# A one-state grammar that allows every ordinary token, but never the end of the stream.
NO_STOP_GRAMMAR = Parameters(engine="table/1", kind=GrammarKind.TABLE, grammar=b"\x0f\x00\x00\x00\x00")
VOCAB_SIZE = 64


def contract(parameters: Parameters | None = NO_STOP_GRAMMAR, **changes: Any) -> Contract:
    """Return the settings of a greedy session with these logit-processing parameters."""
    values: dict[str, Any] = {
        "prompt": (5, 6, 7),
        "sampling": Sampling(method=int(Method.COUPLED), temperature=0, top_k=0, top_p=65536, seed=1),
        "max_tokens": 900,
        "stop_tokens": (0,),
        "vocabulary_size": VOCAB_SIZE,
        "vocabulary_digest": bytes(32),
        "model": "",
        "commit_profile": 0,
        "parameters": None if parameters is None else encode_parameters(parameters),
        **changes,
    }
    return Contract(**values)


OFFER = ModelOffer(
    role=int(Role.VERIFIER), name="m", vocabulary_size=VOCAB_SIZE, vocabulary_digest=bytes(32), max_context=4096,
    profile=bytes(32), profile_text="", grammars="table/1",
)  # fmt: skip


class VerifierHarness:
    """A harness for a verifier and its pending jobs."""

    def __init__(self, **config: Any) -> None:
        self.machine = Verifier(VerifierConfig(OFFER, **config))
        hello: Hello = sample(Hello)
        self.effects: list[Effect] = []
        self.take(LinkUp(1, hello, frozenset(int(feature) for feature in Feature), True))

    def take(self, event: Any) -> list[Effect]:
        self.effects = self.machine.handle(event, 1.0)
        return self.effects

    def assign(self, **more: Any) -> GrammarWork:
        effects = self.take(Received(1, 2, Assign(session=bytes(16), contract=contract(), committed=(), **more)))
        (job,) = (effect for effect in effects if isinstance(effect, Compute) and effect.beside)
        assert isinstance(job.work, GrammarWork)
        self.job = job.job
        return job.work

    @property
    def sent_types(self) -> list[type]:
        return [type(effect.message) for effect in self.effects if isinstance(effect, Send) and effect.channel]


COMPILED_GRAMMAR = GrammarDone(TableEngine(VOCAB_SIZE).open(0, b"\x0f\x00\x00\x00\x00", (0,)))
