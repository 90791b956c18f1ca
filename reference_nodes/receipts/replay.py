"""Recompute a receipt's response on a local target. The response is its own draft, so each pass checks many tokens.

A receipt is a signed record of a request and its response. Replay is exact only with the same weights and arithmetic,
which the receipt identifies.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from dsdpmodels.base import promises_bits
from dsdproto._images import check_images, with_images
from dsdproto.errors import NodeError, PeerError
from dsdproto.prefix import common_prefix_length
from dsdproto.registry import Method
from dsdproto.roles.work import GrammarWork, PrefillItem, ScoreItem, VerifyWork, Walked
from dsdproto.sampling.grammar import GrammarError, GrammarMatcher
from dsdproto.session import check_engine, check_vocabulary, parameters_of
from dsdproto.wire.parameters import Parameters
from reference_nodes.receipts.document import Receipt
from reference_nodes.runtime.offers import LoadedTarget

DRAFTS = 63
"""Maximum response tokens checked in one forward pass."""
PREFILL_CHUNK_TOKENS = 256
"""Prompt tokens per prefill chunk."""
SESSION = "receipt"


class CannotCheck(NodeError):
    """The response cannot be recomputed, either at all or on this machine."""

    code = "cannot-check"


@dataclass(frozen=True, slots=True)
class Difference:
    """The first token at which the model disagrees with the receipt."""

    number: int
    """The token's 1-based position in the response."""
    answered: int
    """The token in the receipt."""
    own: int
    """The token that the model chooses."""
    margin: int
    """Its lead over the runner-up, in 2^-24 bits, or 2^-24 of a logit at temperature 0 (clause S-SAMP-9)."""


def check_profile(receipt: Receipt) -> None:
    """Raise :class:`CannotCheck` if no machine could reproduce the response reliably."""
    if receipt.contract.sampling.method != Method.COUPLED:
        raise CannotCheck("cannot replay the response: the engine used its own sampler, which is not reproducible.")
    if not any(receipt.profile) or not promises_bits(receipt.profile_text):
        raise CannotCheck(
            "cannot replay the response: it was computed by an engine that does not guarantee bit-identical results."
        )


def replay(receipt: Receipt, target: LoadedTarget, progress: Callable[[int], None] | None = None) -> Difference | None:
    """Recompute the response with ``target``. Return the first difference, or None if all tokens match.

    The receipt must have passed :func:`~reference_nodes.receipts.signatures.check_signatures`.

    :param progress: called with the number of tokens checked so far.

    Raises :class:`CannotCheck` if the target has another numeric profile, or fails.
    """
    check_profile(receipt)
    request, model = receipt.contract, target.offer
    if model.profile != receipt.profile:
        local_lines = (model.profile_text or "").splitlines()
        other = [line for line in receipt.profile_text.splitlines() if line not in local_lines]
        raise CannotCheck(
            f"cannot replay the response: {model.name} has another numeric profile (weights, precision or engine) "
            f"on this machine, so its output may legitimately differ. The receipt's profile has {', '.join(other)}.",
            "Check it on a machine like the one that generated it, or select the same model with --model.",
        )
    parameters = parameters_of(request)
    try:
        check_vocabulary(request, model, "machine")
        check_engine(parameters, model)
        check_images(request, model)
    except PeerError as error:
        raise CannotCheck(f"{error.text}.") from error
    matcher, prompt, response = _matcher(receipt, parameters, target), request.prompt, receipt.tokens
    inputs = with_images(prompt, request.images or ())
    prefilled = 0
    while prefilled < len(prompt) - 1:
        done = target.executor.run(VerifyWork((), PrefillItem(SESSION, inputs[:-1], PREFILL_CHUNK_TOKENS), ()))
        if not isinstance(done.prefilled, int):
            raise CannotCheck(f"{done.prefilled}.")
        prefilled = done.prefilled

    def verify(at: int, count: int) -> Walked:
        """Verify up to ``count`` response tokens from index ``at`` as drafts, and return the model's own tokens."""
        prefix = prompt + response[:at]
        remaining = model.max_context - len(prefix)
        drafts = response[at : at + min(count, remaining)]
        if remaining < 1:
            raise CannotCheck(
                f"the context of {model.name} holds {model.max_context} tokens, too few to replay the response."
            )
        item = ScoreItem(
            session=SESSION,
            prefix=prefix,
            tokens=drafts,
            parents=tuple(range(len(drafts))),
            sampling=request.sampling,
            stop_tokens=request.stop_tokens,
            limit=min(request.max_tokens - at, remaining),
            parameters=parameters,
            prompt=len(prompt),
            matcher=matcher,
            judges=True,  # Only check these tokens; do not append those that the grammar forces next.
            with_images=inputs + response[:at],
        )
        (result,) = target.executor.run(VerifyWork((item,), None, ())).walks
        if isinstance(result, str):
            raise CannotCheck(f"{result}.")
        return result

    at, max_drafts = 0, max(1, min(DRAFTS, target.backend.max_rows - 1))
    try:
        while at < len(response):
            target_tokens = verify(at, max_drafts).tokens
            same = common_prefix_length(target_tokens, response[at:])
            at += same
            if same < len(target_tokens) and at < len(response):
                return Difference(at + 1, response[at], target_tokens[same], verify(at, 0).margin)
            if progress is not None:
                progress(at)
    finally:
        target.executor.run(VerifyWork((), None, (SESSION,)))
    return None


def forced_tokens(receipt: Receipt, target: LoadedTarget, count: int) -> int:
    """Return how many of the first ``count`` tokens, already matched by :func:`replay`, the grammar forced.

    A grammar can dictate the text yet force few tokens, because the same text has many tokenizations.
    Raises :class:`CannotCheck`.
    """
    matcher = _matcher(receipt, parameters_of(receipt.contract), target)
    if matcher is None:
        return 0
    try:
        return sum(int(matcher.allowed(receipt.tokens[:at]).sum()) == 1 for at in range(count))
    except GrammarError as error:
        raise CannotCheck(f"cannot replay the response: its grammar fails on this machine: {error}.") from error


def _matcher(receipt: Receipt, parameters: Parameters | None, target: LoadedTarget) -> GrammarMatcher | None:
    if parameters is None or parameters.engine is None or parameters.kind is None or parameters.grammar is None:
        return None
    work = GrammarWork(parameters.engine, parameters.kind, parameters.grammar, receipt.contract.stop_tokens)
    done = target.executor.run(work)
    if done.matcher is None:
        raise CannotCheck(f"the response's grammar is not supported here: {done.error}.")
    return done.matcher
