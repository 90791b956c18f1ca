"""Sessions on TM-1 with every answer known: what the target says, how a walk ends, how each prefix is called.

All numbers come from :mod:`conformance.reference`, which shares no code with anybody's node.
"""

from __future__ import annotations

import functools
import random
from dataclasses import dataclass, field, fields, replace
from hashlib import sha256
from struct import pack
from typing import Any

from conformance import reference
from conformance.verdict import Failed
from dsdproto.registry import CommitProfile, Finish, Role
from dsdproto.wire.codec import encode_payload
from dsdproto.wire.messages import Contract, ModelOffer, Sampling
from dsdproto.wire.parameters import decode_parameters

Prefix = tuple[int, ...]
NO_PROFILE = bytes(32)
MAX_CONTEXT = 4096
CHECKPOINT_TOKENS = 250
RECENT_TOKENS = 25  # The distance between cached digests after a checkpoint.
WARM = 52429
"""Temperature 0.8."""
DRAWN = 4092
"""How many different tokens prompts are made of, at most."""


class NotTestModel(Exception):
    """A model name that is not one of TM-1 in its canonical form."""


@functools.cache
def vocabulary_digest(size: int) -> bytes:
    """Of TM-1 with ``size`` entries (clause S-11)."""
    return sha256(b"".join(pack(">I", len(e)) + e for e in (str(i).encode() for i in range(size)))).digest()


@dataclass(frozen=True)
class Model:
    """A TM-1 model (clause S-TM1-1)."""

    v: int
    s: int = 7
    e: int = 0
    a: int = 65536
    d: int = 0

    @classmethod
    def parse(cls, name: str) -> Model:
        """Raises :class:`NotTestModel` for anything but a canonical name."""
        head, colon, tail = name.partition(":")
        try:
            pairs = dict(pair.split("=", 1) for pair in tail.split(","))
            model = cls(**{key: int(value) for key, value in pairs.items()})
        except (ValueError, TypeError):
            raise NotTestModel(name) from None
        if head != "tm-1" or not colon or model.name != name:
            raise NotTestModel(name)
        return model

    @property
    def known(self) -> bool:
        """Whether the suite has it, and so knows what it says."""
        return True

    @property
    def name(self) -> str:
        more = ((key, getattr(self, key), default) for key, default in (("e", 0), ("a", 65536), ("d", 0)))
        return f"tm-1:v={self.v},s={self.s}" + "".join(
            f",{key}={value}" for key, value, usual in more if value != usual
        )

    @property
    def digest(self) -> bytes:
        return vocabulary_digest(self.v)

    @property
    def profile_text(self) -> str:
        """Clause S-16."""
        return f"weights=none\ndtype=integers\nkernels=tm-1 {self.name}\nthreads=any\n"

    @property
    def profile(self) -> bytes:
        return sha256(self.profile_text.encode()).digest()

    @property
    def target(self) -> Model:
        """Whose drafter this is."""
        return replace(self, a=65536, d=0)

    def drafter(self, agreement: int = WARM, number: int = 1) -> Model:
        return replace(self, a=agreement, d=number)

    def offer(self, max_context: int = MAX_CONTEXT) -> ModelOffer:
        """What HELLO says of it."""
        verifier = self.a == 65536
        return ModelOffer(
            role=int(Role.VERIFIER if verifier else Role.DRAFTER),
            name=self.name,
            vocabulary_size=self.v,
            vocabulary_digest=self.digest,
            max_context=max_context,
            profile=self.profile if verifier else None,
            profile_text=self.profile_text if verifier else None,
        )

    def prompt(self, rng: random.Random) -> tuple[int, ...]:
        """Any text of its vocabulary. What is drawn does not depend on the size of that, which a case may get by its
        place in the run: the rest of its story is the same when it is asked alone."""
        return tuple(4 + rng.randrange(DRAWN) * (self.v - 4) // DRAWN for _ in range(rng.randint(2, 9)))

    def row(self, prefix: tuple[int, ...]) -> dict[int, int]:
        """float32 bits by token id, after ``prefix`` (clauses S-TM1-2 to S-TM1-4)."""
        row = reference.tm1_row(vars(self), context_of(prefix))
        return {token: int.from_bytes(pack(">f", logit), "big") for token, logit in row.items()}


@functools.lru_cache(maxsize=1 << 16)
def context_of(prefix: tuple[int, ...]) -> int:
    if len(prefix) % CHECKPOINT_TOKENS == 0:
        return reference.context_of(list(prefix))
    cached = len(prefix) - (1 if len(prefix) < CHECKPOINT_TOKENS else len(prefix) % CHECKPOINT_TOKENS)
    return functools.reduce(reference.context_after, prefix[cached:], context_of(prefix[:cached]))


@functools.lru_cache(maxsize=256)
def _checkpoint(contract: bytes, tokens: tuple[int, ...]) -> bytes:
    """Hashing a long prefix for every message would stall the event loop, and with it all concurrent cases."""
    return reference.chain(contract, list(tokens))[-1]


@functools.lru_cache(maxsize=1024)
def _extended(digest: bytes, tokens: tuple[int, ...]) -> bytes:
    for token in tokens:
        digest = sha256(digest + pack(">I", token)).digest()
    return digest


@dataclass(frozen=True)
class Walked:
    """A verdict as it has to be (clauses S-SAMP-12, V-10)."""

    accepted: int
    tokens: tuple[int, ...]
    own: int | None
    margin: int
    finish: Finish | None
    position: int
    digest: bytes


@dataclass
class Session:
    """One session: its contract, and a prefix that grows. Positions count from the prompt's first token."""

    id: bytes
    contract: Contract
    model: Model
    max_context: int = MAX_CONTEXT
    committed: list[int] = field(default_factory=list)
    """tokens after the prompt"""
    _choices: dict[tuple[Any, ...], dict[str, Any]] = field(default_factory=dict, init=False, repr=False, compare=False)
    """what was chosen already: cases ask again and again, each judge for itself"""

    @functools.cached_property
    def contract_bytes(self) -> bytes:
        return encode_payload(self.contract)

    @property
    def predictable(self) -> bool:
        """Whether the suite knows every token of the stream."""
        return self.model.known

    @property
    def prompt(self) -> tuple[int, ...]:
        return self.contract.prompt

    @property
    def tokens(self) -> tuple[int, ...]:
        """The prefix, prompt included."""
        return (*self.prompt, *self.committed)

    @property
    def position(self) -> int:
        return len(self.prompt) + len(self.committed)

    @property
    def digest(self) -> bytes:
        return self.digest_of(self.tokens)

    @property
    def short(self) -> bytes:
        return self.digest[:16]

    def digest_of(self, tokens: tuple[int, ...]) -> bytes:
        """Full digest of any prefix of this contract (clause S-PFX-1)."""
        cached = len(tokens) - len(tokens) % CHECKPOINT_TOKENS
        digest = _checkpoint(self.contract_bytes, tuple(tokens[:cached]))
        recent = len(tokens) - len(tokens) % RECENT_TOKENS
        return _extended(_extended(digest, tuple(tokens[cached:recent])), tuple(tokens[recent:]))

    def digests(self, tokens: tuple[int, ...]) -> list[bytes]:
        """d(0) up to that of all ``tokens``."""
        return reference.chain(self.contract_bytes, list(tokens))

    def choose(self, prefix: tuple[int, ...], model: Model | None = None) -> dict[str, Any]:
        """What a model says after ``prefix``: token, margin, candidates (clause S-SAMP-7)."""
        model, s = model or self.model, self.contract.sampling
        key = (model, s, prefix)
        if model == self.model and (rest := self.asked.get("continuation", ())[len(prefix) - len(self.prompt) :]):
            return {"token": rest[0], "margin": reference.M32, "candidates": [rest[0]]}  # Clause SC-1.
        if key not in self._choices:
            parameters = {"temperature": s.temperature, "top_k": s.top_k, "top_p": s.top_p}
            row = model.row(prefix)
            if self.asked and model == self.model:
                row = self._adjusted(row, prefix)
                parameters["min_p"] = self.asked.get("min_p", 0)
            self._choices[key] = reference.choose(row, parameters, s.seed, len(prefix))
        return self._choices[key]

    @functools.cached_property
    def asked(self) -> dict[str, Any]:
        """What the contract's `parameters` ask for, by the names of section 11.7."""
        if self.contract.parameters is None:
            return {}
        found = decode_parameters(self.contract.parameters, ignore_unknown=True)
        pairs = ((field.name, getattr(found, field.name)) for field in fields(found))
        return {name: value for name, value in pairs if value not in (None, ())}

    def _adjusted(self, row: dict[int, int], prefix: tuple[int, ...]) -> dict[int, int]:
        stream = list(prefix[len(self.prompt) :])
        if "grammar" in self.asked:
            # Scanning the whole vocabulary for each token would stall the event loop. A row has at most five tokens.
            allowed = reference.legal_among(self.asked["grammar"], row, list(self.contract.stop_tokens), stream)
            row = reference.constrained(row, allowed or self.legal(prefix))
        row = reference.adjusted(row, self.asked, list(self.prompt), stream)
        if len(prefix) < self.asked.get("min_length", 0):  # Clause SC-4.
            return {token: bits for token, bits in row.items() if token not in self.contract.stop_tokens} or row
        return row

    def legal(self, prefix: tuple[int, ...]) -> list[int]:
        """Tokens that the contract's table grammar or continuation allows after ``prefix`` (clauses S-PAR-7, SC-1)."""
        if "continuation" in self.asked:
            return [self.say(prefix)]
        stream, stops = list(prefix[len(self.prompt) :]), list(self.contract.stop_tokens)
        return reference.legal(self.asked["grammar"], self.model.v, stops, stream)

    def say(self, prefix: tuple[int, ...]) -> int:
        """The target's token after ``prefix``."""
        return self.choose(prefix)["token"]

    def other(self, prefix: tuple[int, ...], count: int = 1) -> tuple[int, ...]:
        """Tokens that the target does not say after ``prefix``."""
        own = self.say(prefix)
        ordinary = [4 + (own + 5 + i) % (self.model.v - 4) for i in range(count + 1)]
        return tuple(token for token in ordinary if token != own)[:count]

    def ahead(self, count: int) -> tuple[int, ...]:
        """The next ``count`` tokens of the target alone, stop tokens and lengths aside."""
        out: tuple[int, ...] = ()
        for _ in range(count):
            out = (*out, self.say(self.tokens + out))
        return out

    def drafts(self, count: int) -> tuple[int, ...]:
        """Tokens to have verified: what the target says next, or any where that is not known."""
        return self.ahead(count) if self.model.known else tuple(4 + i % (self.model.v - 4) for i in range(count))

    def finish_at(self, tokens: tuple[int, ...]) -> Finish | None:
        """Why the stream ends with this prefix (clause S-9)."""
        if len(tokens) > len(self.prompt) and tokens[-1] in self.contract.stop_tokens:
            return Finish.STOP_TOKEN
        if len(tokens) - len(self.prompt) >= self.contract.max_tokens:
            return Finish.LENGTH
        return Finish.CONTEXT_FULL if len(tokens) >= self.max_context else None

    def stream(self) -> tuple[tuple[int, ...], Finish]:
        """The whole stream of the target alone, and why it ends (clause S-17)."""
        tokens = self.prompt
        while (finish := self.finish_at(tokens)) is None:
            tokens = (*tokens, self.say(tokens))
        return tokens[len(self.prompt) :], finish

    def walk(self, tokens: tuple[int, ...], parents: tuple[int, ...] | None = None) -> Walked:
        """The verdict on a tree below the prefix."""
        parents = tuple(range(len(tokens))) if parents is None else parents
        prefix, node, margin = self.tokens, 0, reference.M32
        said: tuple[int, ...] = ()
        own: int | None = None
        while True:
            choice = self.choose(prefix)
            token = choice["token"]
            margin = min(margin, choice["margin"])
            prefix, said = (*prefix, token), (*said, token)
            child = next((i + 1 for i, (t, p) in enumerate(zip(tokens, parents)) if (t, p) == (token, node)), None)
            finish = self.finish_at(prefix)
            if child is None:
                own = token
                break
            node = child
            if finish is not None:
                break
        return Walked(node, said, own, margin, self.finish_at(prefix), len(prefix), self.digest_of(prefix))

    def logprobs(self, tokens: tuple[int, ...], count: int | None) -> bytes | None:
        """Of ``tokens`` behind the prefix, as VERDICT and BLOCK carry them (clause S-23); None where nobody asked."""
        if count is None:
            return None
        numbers: list[int] = []
        for at, token in enumerate(tokens):
            row = self.model.row(self.tokens + tokens[:at])
            cost, likeliest = reference.logprob(row, self.model.v, token, count)
            numbers += [cost, *(number for pair in likeliest for number in pair)]
        return b"".join(number.to_bytes(3, "big") for number in numbers)

    def extend(self, tokens: tuple[int, ...]) -> None:
        self.committed.extend(tokens)


def make_session(rng: random.Random, tm1: Model, /, **changes: Any) -> Session:
    """A session with a random prompt. ``changes`` are fields of the contract or of its sampling; ``max_context`` is
    the testee's. By default temperature 0.8, twelve tokens, no stop token."""
    max_context = changes.pop("max_context", MAX_CONTEXT)
    sampling = {
        name: changes.pop(name, usual)
        for name, usual in (("method", 0), ("temperature", WARM), ("top_k", 0), ("top_p", 65536), ("seed", None))
    }
    if sampling["seed"] is None:
        sampling["seed"] = rng.randrange(1 << 64)
    values: dict[str, Any] = {
        "prompt": tm1.target.prompt(rng),
        "sampling": Sampling(**sampling),
        "max_tokens": 12,
        "stop_tokens": (),
        "vocabulary_size": tm1.v,
        "vocabulary_digest": tm1.digest,
        "model": tm1.target.name,
        "commit_profile": int(CommitProfile.SOLO),
        **changes,
    }
    return Session(rng.randbytes(16), Contract(**values), tm1.target, max_context)


def of_contract(session: bytes, contract: Contract, model: Model, max_context: int = MAX_CONTEXT) -> Session:
    """A session that the testee asked for. Raises :class:`Failed` where its contract is not one of this model."""
    if (contract.vocabulary_size, contract.vocabulary_digest) != (model.v, model.digest):
        said = "the node requests a session with a vocabulary that the offered model does not have"
        raise Failed("S-3", said, model.v, contract.vocabulary_size)
    return Session(session, contract, model, max_context)


def flip_last_bit(digest: bytes) -> bytes:
    """Flip the digest's last bit. A node that compares only short digests misses the difference."""
    return digest[:-1] + bytes((digest[-1] ^ 1,))


def with_stop_tokens(session: Session, after: int) -> Session:
    """Return the session with stop tokens: the target's token after ``after`` tokens, and two that it never chooses."""
    stop = session.ahead(after + 1)[-1]
    highest = session.model.v - 1  # `v` is the vocabulary size.
    return replace(session, contract=replace(session.contract, stop_tokens=tuple(sorted({1, stop, highest}))))
