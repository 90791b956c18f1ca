"""Text to ids and back, and the name of a vocabulary. Needs the tokenizer's files only, no model."""

from __future__ import annotations

import hashlib
import json
import logging
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import accumulate
from pathlib import Path
from typing import Any

from dsdpmodels.base import BackendError, UnsupportedModel
from dsdpmodels.files._chat.segments import fix_surrogates as whole
from dsdpmodels.files._tokenizer.control_tokens import ControlTokens
from dsdpmodels.files._tokenizer.loader import TokenizerFiles, encoded
from dsdpmodels.files._tokenizer.token_bytes import bytes_of, steps
from dsdpmodels.files.chat import CHATML, ChatTemplate, mark, to_plain_data

from ._chat.adapt import TAGS
from ._chat.images import SLOT
from ._chat.segments import CLOSE, OPEN, Content, Segment, parse
from ._gguf.config import STOP_EXCEPTIONS
from ._modelfile import renderer_of
from ._supplied_templates import supplied_template
from .models_store import ModelError, ModelFiles

log = logging.getLogger("dsdp.models")

LONGEST_CUT = 64
"""Tokens without the end of a character after which none is waited for: they are no text."""
PIECE = 1 << 15
"""Characters that are counted at once. The tokenizer takes some hundred bytes of memory for each."""


def vocabulary(directory: Path) -> tuple[int, bytes]:
    """(entries n, SHA-256 over, for each id 0..n-1, u32be(byte length) and the UTF-8 bytes of its raw
    entry).
    """
    return TokenizerFiles(directory).memoized(_vocabulary_digest)


def _vocabulary_digest(files: TokenizerFiles) -> tuple[int, bytes]:
    return _named(files.entries())


def vocabulary_of(files: ModelFiles, target: ModelFiles | None = None) -> tuple[int, bytes]:
    """`vocabulary` for any model. TM-1's entry for an id is its decimal; a drafter without a vocabulary
    of its own (ngram, the shipped draft) has the vocabulary of its `target`.

    Raises ModelError where such a drafter has no target; UnsupportedModel; TM-1's name errors.
    """
    if files.kind == "tm-1":
        from dsdproto.testmodel import TestModel

        return _named([str(i) for i in range(TestModel.parse(f"tm-1:{files.options}".rstrip(":")).vocabulary)])
    if files.kind in ("ngram", "draft", "server"):
        if target is None:
            raise ModelError(
                f"{files.name} is a draft source that has no vocabulary of its own: name the "
                "target model that it drafts for"
            )
        return vocabulary_of(target)
    assert files.path is not None
    return vocabulary(files.path)


def speaks_otherwise(files: ModelFiles, target: ModelFiles | None) -> bool:
    """Whether a drafter needs its guesses translated into the tokens of its target."""
    if target is None or target.path is None or files.kind in ("ngram", "draft", "tm-1"):
        return False
    return files.kind == "server" or vocabulary_of(files) != vocabulary_of(target)


def _named(entries: Sequence[str]) -> tuple[int, bytes]:
    digest = hashlib.sha256()
    for entry in entries:
        data = entry.encode("utf-8", "surrogatepass")
        digest.update(len(data).to_bytes(4, "big") + data)
    return len(entries), digest.digest()


class TooLong(BackendError):
    """A text has more tokens than are of use."""

    def __init__(self, most: int) -> None:
        super().__init__(f"the text has over {most} tokens")


def text_of(files: ModelFiles) -> Text:
    """Return a model's tokenizer, with the chat template that it has on this machine. Raises as `Text` does."""
    return Text(files.directory, renderer_of(files.name), supplied_template(files.name))


class Text:
    """The tokenizer of a model directory."""

    def __init__(self, directory: Path, renderer: str = "", supplied: str = "") -> None:
        """Takes the arguments of `TokenizerFiles`. Raises UnsupportedModel if tokenizer.json is missing or broken."""
        self._files = TokenizerFiles(directory, renderer, supplied)
        self._tokenizer = self._files.open()
        self._templates: dict[str, ChatTemplate] = {}
        """by source"""
        self._parted: dict[frozenset[str], ControlTokens] = {}

    def encode(self, text: str, begin: bool = True) -> list[int]:
        """Plain text to ids, special tokens in the text recognised.

        `begin`: it is the beginning of a text, where many models want a token that says so; one that stands there
        already is not doubled.
        """
        text = whole(text)
        if not begin:
            return list(encoded(self._tokenizer, text).ids)
        encoding = encoded(self._tokenizer, text, special=True)
        ids: list[int] = encoding.ids
        twice = len(ids) > 1 and ids[0] == ids[1] and encoding.special_tokens_mask[0]
        return ids[1:] if twice and text.startswith(self._tokenizer.id_to_token(ids[0])) else ids

    def escape(self, text: str) -> str:
        """Mark the control tokens in a user's text, so that :meth:`encode_more` treats them as plain text."""
        return mark(text, self._control)[0]

    def encode_more(self, text: str) -> list[int]:
        """Return the ids of text that follows other text. Control tokens are recognized unless they are escaped."""
        return self.encode_segments(parse(text), continues=True)

    def encode_segments(self, segments: Iterable[Segment], continues: bool = False) -> list[int]:
        """See :meth:`ControlTokens.encode_segments`."""
        return self._apart(self._control).encode_segments(segments, continues)

    def extend(self, ids: Sequence[int], segments: Sequence[Segment]) -> list[int]:
        """Return a prompt followed by the segments. As in a whole text, a token may span the boundary."""
        start = next((index for index in range(len(ids), 0, -1) if ids[index - 1] in self._added), 0)
        tail = [Content(self.decode_more(ids[start:]))]
        if self.encode_segments(tail, continues=True) != list(ids[start:]):  # The decoder is lossy.
            start, tail = len(ids), []
        return [*ids[:start], *self.encode_segments([*tail, *segments], continues=True)]

    def decode_more(self, ids: Sequence[int]) -> str:
        """Like :meth:`whole`, for ids that follow other text: a leading space is kept."""
        before = self.encode("a", begin=False)
        return self.whole([*before, *ids])[len(self.whole(before)) :]

    def id_of(self, token: str) -> int | None:
        """Of an entry of the vocabulary; None: there is none."""
        number: int | None = self._tokenizer.token_to_id(token)
        return number

    def encode_parts(
        self, parts: Sequence[tuple[str, str]], control: Iterable[str], suffix: str | None = None
    ) -> list[int]:
        """Ids of a text in parts, each an entry of the vocabulary (or empty) and a user's text behind it.

        `control`: tokens that stay text there, as those of the chat template do.
        `suffix`: the entry whose text starts in the middle of a file, and so gets no leading space.
        """
        added = {token.content for token in self._tokenizer.get_added_tokens_decoder().values()}
        typed, ids = self._control | added.intersection(control), list(self._beginning)
        for token, text in parts:
            ids += [self._tokenizer.token_to_id(token)] if token else []
            ids += self._apart(typed).encode_segments([Content(text)], continues=token == suffix)
        return ids

    @cached_property
    def takes_tools(self) -> bool:
        """Whether the chat template has a place for tools."""
        template = self._template_for(True)
        return template is not None and re.search(r"\btools\b", template.source) is not None

    @cached_property
    def has_thinking_switch(self) -> bool:
        """Whether the chat template reads `enable_thinking`."""
        template = self._template_for(True)
        return template is not None and "enable_thinking" in template.source

    @cached_property
    def written(self) -> str:
        """All that the chat template, or that for tools, can write by itself; pieces parted by a zero character."""
        template = self._template_for(True)
        return "" if template is None else template.literals

    def as_it_is(self, messages: Sequence[Mapping[str, Any]], tools: Sequence[Mapping[str, Any]]) -> str:
        """See :meth:`ChatTemplate.as_it_is`; empty too for a model without a template."""
        template = self._template_for(True)
        return "" if template is None else template.as_it_is(messages, tools)

    def check_length(self, text: str, most: int) -> None:
        """Raise TooLong for a text that has far more than `most` tokens, after reading about as many."""
        if len(text) <= min(8 * most, 16 * PIECE):
            return  # It may well fit, and then is read only once.
        letters = min(8 * most, PIECE)
        counts = accumulate(len(encoded(self._tokenizer, whole(piece)).ids) for piece in _pieces(text, letters))
        if any(count > most + most // 8 for count in counts):
            raise TooLong(most)

    def encode_chat(
        self,
        messages: Sequence[Mapping[str, Any]],
        tools: Sequence[Mapping[str, Any]] | None = None,
        variables: Mapping[str, Any] | None = None,
        most: int | None = None,
    ) -> list[int]:
        """A conversation ([{"role": ..., "content": ...}, ...]) to the ids that the model answers to.

        A control token in a message stays text. A model without a chat template gets ChatML, or a base model's lone
        question as plain text. `variables`: further template variables, such as `enable_thinking`. `most`: tokens that
        are of use.

        Raises UnsupportedModel where the template refuses the conversation, or has no place for its tools; TooLong
        perhaps where there are more than `most`.
        """
        text = self._render(messages, tools, variables)
        if most is not None:
            self.check_length(text.replace(OPEN, "").replace(CLOSE, ""), most)
        ids = self.encode_segments(parse(text))
        return ids if self._template_for(bool(tools)) else [*self._beginning, *ids]

    def encode_around_images(
        self,
        messages: Sequence[Mapping[str, Any]],
        tools: Sequence[Mapping[str, Any]],
        variables: Mapping[str, Any],
        most: int,
        marker: str,
        frames: Sequence[tuple[Sequence[int], Sequence[int]]],
    ) -> tuple[list[list[int]], list[int]]:
        """Like :meth:`encode_chat`, for messages with n image slots; see `_chat.images`.

        `frames`: by slot number, the ids before and after an image's rows. They are tokenized again with the text
        next to them, as in transformers: Gemma 3's line breaks merge with the template's.

        Returns the n + 1 runs of ids around the images, and the slot numbers in the order of the prompt.
        """
        pieces = SLOT.split(self._render(messages, tools, variables, marker))
        texts = pieces[::2]
        order = list(map(int, pieces[1::2]))
        if sorted(order) != list(range(len(frames))):
            raise UnsupportedModel(f"{self._files.directory}: the chat template drops or repeats an image")
        self.check_length("".join(texts).replace(OPEN, "").replace(CLOSE, ""), most)
        for index, number in enumerate(order):
            before, after = frames[number]
            texts[index] += self.decode_more(before)
            texts[index + 1] = self.decode_more(after) + texts[index + 1]
        runs = [self.encode_segments(parse(text), continues=index > 0) for index, text in enumerate(texts)]
        if not self._template_for(bool(tools)):
            runs[0][:0] = self._beginning
        return runs, order

    def count_chat(
        self,
        messages: Sequence[Mapping[str, Any]],
        tools: Sequence[Mapping[str, Any]] | None = None,
        variables: Mapping[str, Any] | None = None,
    ) -> int:
        """How many ids :meth:`encode_chat` would give, in little memory: each 32,768 characters may add an error of a
        few tokens. Raises UnsupportedModel.
        """
        text = self._render(messages, tools, variables)
        return sum(len(self.encode_segments(parse(piece))) for piece in _pieces(text, PIECE))

    def _render(
        self,
        messages: Sequence[Mapping[str, Any]],
        tools: Sequence[Mapping[str, Any]] | None,
        variables: Mapping[str, Any] | None,
        image_marker: str | None = None,
    ) -> str:
        if tools and not self.takes_tools:
            raise UnsupportedModel(f"{self._files.directory}: the chat template does not support tools")
        template = self._template_for(bool(tools))
        if template is None and [each["role"] for each in messages] == ["user"] and self.id_of("<|im_start|>") is None:
            return str(to_plain_data(messages[0]["content"], self._control))
        template = template or self._compiled(CHATML)
        control = self._control if image_marker is None else self._control | {image_marker}
        return template.render(messages, control, tools, variables, image_marker)[0]

    @cached_property
    def eos_ids(self) -> tuple[int, ...]:
        """Ids that end an answer, ascending: those that the files declare, and the template's end of turn."""
        token = self.id_of(self._end_of_turn) if self._end_of_turn else None
        return tuple(sorted(self._declared_eos | ({token} if token in self._added else set())))

    @cached_property
    def stop_string(self) -> str:
        """The text with which the template ends a turn, if that is no token; otherwise empty."""
        return "" if self.id_of(self._end_of_turn) in self._added else self._end_of_turn

    @cached_property
    def _end_of_turn(self) -> str:
        """The token or line that follows a response in the template; empty if a declared token ends the turn.

        Fine-tuned models often declare only their base model's end token.
        """
        try:
            after = (self._template_for(False) or self._compiled(CHATML)).after_response()
            control = self._control
        except (UnsupportedModel, OSError, ValueError):  # A broken template fails only chats.
            return ""
        if any(self._tokenizer.id_to_token(number) in after for number in self._declared_eos):
            return ""
        line = re.match(r"\s*\S.*", after)
        if line is None:
            return ""
        added = {token.content for token in self._tokenizer.get_added_tokens_decoder().values()}
        tags = {token for token in added if token.startswith(("<", "[")) and line[0].lstrip().startswith(token)}
        tokens = [token for token in control | tags if token in line[0]]
        first = min(tokens, key=lambda token: (after.index(token), -len(token)), default=line[0].rstrip())
        # Some formats end each part of a response, such as its reasoning, with that token.
        return "" if any(first == token and others <= added for token, others in STOP_EXCEPTIONS) else first

    @cached_property
    def _declared_eos(self) -> frozenset[int]:
        """The ids at which transformers stops, and the tokenizer's `eos_token`."""
        config = self._files.optional("config.json")
        places = (self._files.optional("generation_config.json"), config, config.get("text_config"))
        values = (place.get("eos_token_id") for place in places if isinstance(place, dict))
        value = next((each for each in values if each is not None), None)
        found = {number for number in (value if isinstance(value, list) else [value]) if type(number) is int}
        if unknown := sorted(number for number in found if not 0 <= number < 1 << 31 or not self._knows(number)):
            log.warning("%s: eos_token_id %s is not in the vocabulary and is ignored", self._files.directory, unknown)
        token = self._files.named.get("eos_token")
        if token and (known := self._tokenizer.token_to_id(token)) is not None:
            found.add(known)
        return frozenset(found.difference(unknown))

    def _knows(self, number: int) -> bool:
        return self._tokenizer.id_to_token(number) is not None

    def decode(self, ids: Sequence[int]) -> str:
        """Ids to text, special tokens left out."""
        return self._tokenizer.decode(list(ids), skip_special_tokens=True)

    @cached_property
    def specials(self) -> dict[int, str]:
        """Tokens that :meth:`decode` leaves out, as they are written."""
        added = self._tokenizer.get_added_tokens_decoder()
        return {number: token.content for number, token in added.items() if token.special}

    @cached_property
    def silent(self) -> frozenset[int]:
        """Their ids."""
        return frozenset(self.specials)

    def whole(self, ids: Sequence[int]) -> str:
        """Ids to text with special tokens as they are written: what another model can go on from."""
        return self._tokenizer.decode(list(ids), skip_special_tokens=False)

    @cached_property
    def _byte_level(self) -> bool:
        decoder = self._tokenizer.decoder
        parts = steps(None if decoder is None else json.loads(decoder.__getstate__()))
        return any(step.get("type") == "ByteLevel" for step in parts)

    def bytes_of(self, token: int) -> bytes:
        """What a token writes into a text; special ones as they are written."""
        entry = self._tokenizer.id_to_token(token) or ""
        if token in self._added:
            return entry.encode("utf-8", "surrogatepass")
        return bytes_of(entry, self._byte_level)

    @cached_property
    def _added(self) -> frozenset[int]:
        return frozenset(self._tokenizer.get_added_tokens_decoder())

    def stream(self, begin: bool = True) -> Detokenizer:
        """A detokenizer for one stream.

        `begin`: it is the beginning of a text, off which SentencePiece takes a space; else it stands behind other text.
        """
        return Detokenizer(self, () if begin else self.encode("a", begin=False))

    @property
    def chats(self) -> bool:
        """Whether the model has a chat template."""
        return self._template_for(tools=False) is not None

    def _template_for(self, tools: bool) -> ChatTemplate | None:
        source = self._files.template_for(tools)
        return None if source is None else self._compiled(source)

    def _compiled(self, source: str) -> ChatTemplate:
        if source not in self._templates:
            self._templates[source] = ChatTemplate(source, self._files.named, str(self._files.directory))
        return self._templates[source]

    @cached_property
    def _control(self) -> frozenset[str]:
        """Added tokens that only markup may contain: special ones, and the tags that the template or adapters write."""
        added = self._tokenizer.get_added_tokens_decoder().values()
        listed = self._files.config.get("chat_control_tokens")
        written = "\0".join(self._compiled(source).literals for source in self._files.templates.values() or [CHATML])

        def controls(token: str) -> bool:
            opening = token.replace("</", "<", 1)
            pair = (opening, opening.replace("<", "</", 1))
            known = any(tag in written for tag in pair) if listed is None else token in listed
            return (known or opening in TAGS) and not token.isspace()

        return frozenset(token.content for token in added if token.special or controls(token.content))

    @cached_property
    def _beginning(self) -> list[int]:
        """What a text begins with, before its first word."""
        encoding = self._tokenizer.encode("a")
        return list(encoding.ids[: encoding.special_tokens_mask.index(0)])

    def _apart(self, control: frozenset[str]) -> ControlTokens:
        if control not in self._parted:
            self._parted[control] = ControlTokens(self._tokenizer, control)
        return self._parted[control]


def _pieces(text: str, most: int) -> Iterator[str]:
    """A text in pieces of at most `most` characters, cut before a space where there is one: tokens begin there."""
    at = 0
    while len(text) - at > most:
        space = text.rfind(" ", at + most // 2, at + most)
        end = space if space >= 0 else at + most
        yield text[at:end]
        at = end
    yield text[at:]


class Detokenizer:
    """Ids in, text out, as early as the text is certain: a character split over tokens waits for its
    end.
    """

    def __init__(self, text: Text, before: Sequence[int] = ()) -> None:
        """`before`: ids of whole characters that stand before the stream, and are no part of it."""
        self._text = text
        self._ids = list(before)
        self._start, self._shown = 0, len(before)  # decode from _start; ids before _shown are out already

    def push(self, ids: Sequence[int]) -> str:
        """The text that became certain; may be empty."""
        self._ids.extend(number for number in ids if number not in self._text.silent)
        if len(self._ids) == self._shown:
            return ""
        before = self._text.decode(self._ids[self._start : self._shown])
        now = self._text.decode(self._ids[self._start :])
        cut = now.endswith("\ufffd") and len(self._ids) - self._shown < LONGEST_CUT
        if len(now) <= len(before) or cut:
            return ""
        self._start, self._shown = self._shown, len(self._ids)
        return now[len(before) :]

    def finish(self) -> str:
        """What is left at the end of the stream, incomplete characters as U+FFFD."""
        before = self._text.decode(self._ids[self._start : self._shown])
        now = self._text.decode(self._ids[self._start :])
        self._start = self._shown = len(self._ids)
        return now[len(before) :]
