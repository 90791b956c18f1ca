"""An answer computed once more, with itself as the draft: as many tokens in a forward as a verifier takes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from itertools import takewhile

from dsdpmodels.base import promises_bits
from dsdproto.errors import PeerError
from dsdproto.registry import Method
from dsdproto.roles.work import GrammarWork, PrefillItem, ScoreItem, VerifyWork, Walked
from dsdproto.sampling.grammar import GrammarError, GrammarMatcher
from dsdproto.session import check_engine, check_vocabulary, parameters_of
from dsdproto.wire.parameters import Parameters
from reference_nodes.errors import NodeError
from reference_nodes.receipts.document import Receipt
from reference_nodes.runtime.offers import LoadedTarget

DRAFTS = 63
"""Tokens of the answer in one forward."""
PIECE = 256
"""Positions of the prompt that are read at once."""
SESSION = "receipt"


class CannotCheck(NodeError):
    """Whether the text is the model's cannot be found out, or not here."""

    code = "cannot-check"


@dataclass(frozen=True, slots=True)
class Difference:
    """The first token that the model does not say."""

    number: int
    """in the answer, from 1 on"""
    answered: int
    """what the receipt has there"""
    own: int
    """what the model says"""
    margin: int
    """how far that was ahead of the next one: 2^-24 bits, at temperature 0 of a logit (clause S-SAMP-9)"""


def check_profile(receipt: Receipt) -> None:
    """Raises :class:`CannotCheck` for answers that no machine could repeat for certain."""
    if receipt.contract.sampling.method != Method.COUPLED:
        raise CannotCheck("the model chose by a rule of its own, which cannot be repeated here.")
    if not any(receipt.profile) or not promises_bits(receipt.profile_text):
        raise CannotCheck("the answer was computed by an engine that does not promise equal bits.")


def replay(receipt: Receipt, target: LoadedTarget, progress: Callable[[int], None] | None = None) -> Difference | None:
    """Have ``target`` judge the answer; None: it says the same. The receipt must have passed
    :func:`~reference_nodes.receipts.signatures.check_signatures`.

    :param progress: called with the number of tokens that are checked.

    Raises :class:`CannotCheck` where the target is another one, or fails.
    """
    check_profile(receipt)
    contract, offer = receipt.contract, target.offer
    if offer.profile != receipt.profile:
        here = (offer.profile_text or "").splitlines()
        other = [line for line in receipt.profile_text.splitlines() if line not in here]
        raise CannotCheck(
            f"{offer.name} has another numeric profile on this machine, so its text may differ by right. "
            f"The answer's has {', '.join(other)}.",
            "Check it on a machine like the one that answered, or name the same model with --model.",
        )
    asked = parameters_of(contract)
    try:
        check_vocabulary(contract, offer, "machine")
        check_engine(asked, offer)
    except PeerError as error:
        raise CannotCheck(f"{error.text}.") from error
    matcher, prompt, said = _matcher(receipt, asked, target), contract.prompt, receipt.tokens
    read = 0
    while read < len(prompt) - 1:
        done = target.executor.run(VerifyWork((), PrefillItem(SESSION, prompt[:-1], PIECE), ()))
        if not isinstance(done.prefilled, int):
            raise CannotCheck(f"{done.prefilled}.")
        read = done.prefilled

    def judge(at: int, count: int) -> Walked:
        prefix = prompt + said[:at]
        room = offer.max_context - len(prefix)
        drafts = said[at : at + min(count, room)]
        if room < 1:
            raise CannotCheck(f"the context of {offer.name} holds {offer.max_context} tokens here; this needs more.")
        item = ScoreItem(
            session=SESSION,
            prefix=prefix,
            tokens=drafts,
            parents=tuple(range(len(drafts))),
            sampling=contract.sampling,
            stop_tokens=contract.stop_tokens,
            limit=min(contract.max_tokens - at, room),
            parameters=asked,
            prompt=len(prompt),
            matcher=matcher,
            judges=True,
        )
        (walk,) = target.executor.run(VerifyWork((item,), None, ())).walks
        if isinstance(walk, str):
            raise CannotCheck(f"{walk}.")
        return walk

    at, most = 0, max(1, min(DRAFTS, target.backend.max_rows - 1))
    try:
        while at < len(said):
            own = judge(at, most).tokens
            same = sum(1 for _ in takewhile(lambda pair: pair[0] == pair[1], zip(own, said[at:])))
            at += same
            if same < len(own) and at < len(said):
                return Difference(at + 1, said[at], own[same], judge(at, 0).margin)
            if progress is not None:
                progress(at)
    finally:
        target.executor.run(VerifyWork((), None, (SESSION,)))
    return None


def forced_tokens(receipt: Receipt, target: LoadedTarget, count: int) -> int:
    """For how many of the first ``count`` tokens, which :func:`replay` agreed with, the grammar allowed no other one.

    A grammar may dictate a text and force few tokens, as the same letters can be cut into tokens in many ways.
    Raises :class:`CannotCheck`.
    """
    matcher = _matcher(receipt, parameters_of(receipt.contract), target)
    if matcher is None:
        return 0
    try:
        return sum(int(matcher.allowed(receipt.tokens[:at]).sum()) == 1 for at in range(count))
    except GrammarError as error:
        raise CannotCheck(f"the grammar of the answer fails here: {error}.") from error


def _matcher(receipt: Receipt, asked: Parameters | None, target: LoadedTarget) -> GrammarMatcher | None:
    if asked is None or asked.engine is None or asked.kind is None or asked.grammar is None:
        return None
    work = GrammarWork(asked.engine, asked.kind, asked.grammar, receipt.contract.stop_tokens)
    done = target.executor.run(work)
    if done.matcher is None:
        raise CannotCheck(f"the grammar of the answer is not taken here: {done.error}.")
    return done.matcher
