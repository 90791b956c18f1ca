"""Fill-in-the-middle: the prompt that asks a model for the code between a prefix and a suffix. No I/O.

The order of the parts is that of Bavarian et al., "Efficient Training of Language Models to Fill in the Middle" (2022).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from dsdpmodels.files.tokens import TooLong
from reference_nodes.request_error import RequestError
from reference_nodes.text.request import Infill
from reference_nodes.text.vocabulary import Vocabulary


class FimTokens(NamedTuple):
    """The fill-in-the-middle special tokens of one model family."""

    prefix: str
    suffix: str
    middle: str = ""
    """If empty, the suffix comes first and the model continues from the prefix."""
    file: str = ""
    """The token before each file name, for models trained on multi-file context."""
    ends: tuple[str, ...] = ()
    """Tokens that end the completion, in addition to the model's usual stop tokens."""


FAMILIES = (
    FimTokens("<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>", "<|file_sep|>",
          ("<|endoftext|>", "<|fim_pad|>", "<|repo_name|>", "<|file_separator|>")),
    FimTokens("<fim_prefix>", "<fim_suffix>", "<fim_middle>", "<file_sep>",
              ("<|endoftext|>", "<fim_pad>", "<repo_name>")),
    FimTokens("<｜fim▁begin｜>", "<｜fim▁hole｜>", "<｜fim▁end｜>", ends=("<｜end▁of▁sentence｜>",)),
    FimTokens("<|code_prefix|>", "<|code_suffix|>", "<|code_middle|>", ends=("<|endoftext|>",)),
    FimTokens("▁<PRE>", "▁<SUF>", "▁<MID>", ends=("▁<EOT>",)),
    FimTokens("[PREFIX]", "[SUFFIX]"),
)  # fmt: skip


def fim_tokens_of(vocabulary: Vocabulary) -> FimTokens | None:
    """Return the vocabulary's fill-in-the-middle tokens, or None if it has none."""
    return next((fim for fim in FAMILIES if None not in map(vocabulary.id_of, filter(None, fim[:3]))), None)


def infill_ends(vocabulary: Vocabulary) -> tuple[int, ...]:
    """Return the IDs of the tokens that end a fill-in-the-middle completion."""
    fim = fim_tokens_of(vocabulary)
    tokens = () if fim is None else (*fim[:4], *fim.ends)
    return tuple(number for number in map(vocabulary.id_of, tokens) if number is not None)


def infill_prompt(vocabulary: Vocabulary, prefix: str, infill: Infill, max_tokens: int) -> list[int]:
    """Return the prompt's token IDs. Special tokens in the user's code are encoded as plain text.

    ``max_tokens`` is the maximum useful number of tokens. Raises RequestError, TooLong.
    """
    if (fim := fim_tokens_of(vocabulary)) is None:
        text = f"{vocabulary.name} has no tokens for fill-in-the-middle: use a code model, such as Qwen2.5-Coder."
        raise RequestError(text, param="suffix", code="unsupported_parameter")
    if len(infill.files) > max_tokens:
        raise TooLong(max_tokens)
    parts = list(_parts(vocabulary, fim, prefix, infill))
    return vocabulary.encode_parts(parts, (*fim[:4], *fim.ends), max_tokens, fim.suffix)


def _parts(vocabulary: Vocabulary, fim: FimTokens, prefix: str, infill: Infill) -> Iterator[tuple[str, str]]:
    """Yield pairs of a special token, which may be empty, and the text after it."""
    has_file_token = vocabulary.id_of(fim.file) is not None
    for name, text in infill.files:
        yield (fim.file, f"{name}\n{text}") if has_file_token else ("", f"{text}\n\n")
    if has_file_token and infill.files:
        yield fim.file, "\n"
    around = [(fim.prefix, prefix), (fim.suffix, infill.suffix)]
    yield from [*around, (fim.middle, "")] if fim.middle else reversed(around)
