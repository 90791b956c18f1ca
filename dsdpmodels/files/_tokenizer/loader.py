"""Read a model's tokenizer files and chat templates the way transformers does."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any, cast

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files._chat_formats import select_templates
from dsdpmodels.files._digest_cache import read_record
from dsdpmodels.files._text import read_text
from dsdpmodels.files._unsupported import text_fields
from dsdpmodels.files.safetensors_files import read_json

RELEASE_GIL_CHARS = 10_000
"""Text length in characters above which encoding releases the GIL. Encoding this much takes a few milliseconds."""
TEMPLATES = "additional_chat_templates"
"""Folder of named chat templates, such as tool_use.jinja."""
FLAGS = ("special", "normalized", "single_word", "lstrip", "rstrip")
EXTRA = ("additional_special_tokens", "extra_special_tokens")
"""Configuration fields that list further special tokens, unnamed or with arbitrary names."""
_MAX_MEMOIZED = 64
_memoized: dict[tuple[object, ...], object] = {}


def _content(token: Any) -> Any:
    """Return the text of a token, given as a string or as an object with flags."""
    return token.get("content") if isinstance(token, Mapping) else token


def encoded(tokenizer: Any, text: str, special: bool = False) -> Any:
    """Encode a text. `special`: add the tokenizer's BOS and EOS tokens.

    Long texts are encoded without holding the GIL, so that other threads keep running.
    """
    if len(text) <= RELEASE_GIL_CHARS:
        return tokenizer.encode(text, add_special_tokens=special)
    return tokenizer.encode_batch([text], add_special_tokens=special)[0]


class TokenizerFiles:
    """tokenizer.json, merged with tokenizer_config.json and legacy files. Any method may raise UnsupportedModel."""

    def __init__(self, directory: Path, renderer: str = "", supplied: str = "") -> None:
        """`renderer`: that of an Ollama model, which selects the chat template if the model has none.

        `supplied`: a chat template that replaces the model's.
        """
        self.directory = directory
        self._renderer = renderer
        self._supplied = supplied
        self.path = directory / "tokenizer.json"
        self.config = self.optional("tokenizer_config.json")

    def optional(self, name: str) -> dict[str, Any]:
        """Return the JSON object in the file `name`, or an empty dict if the file does not exist."""
        path = self.directory / name
        return read_json(path) if path.is_file() else {}

    @cached_property
    def added(self) -> dict[int, dict[str, Any]]:
        """Tokens that are not in the model's own vocabulary, by id: {"content": ..., and some of `FLAGS`}."""
        entries = self.config.get("added_tokens_decoder")
        try:
            if entries is None:  # the legacy file has only the ids
                legacy = self.optional("added_tokens.json").items()
                entries = {
                    number: {"content": token, "special": token in self.special, "normalized": False}
                    for token, number in legacy
                }
            found = {int(number): dict(entry) for number, entry in entries.items()}
            if not all(isinstance(entry["content"], str) for entry in found.values()):
                raise ValueError("the `content` of an added token is not a string")
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise UnsupportedModel(f"{self.directory}: the added tokens have an unknown layout ({error})") from error
        return dict(sorted(found.items()))

    @cached_property
    def _merged_config(self) -> dict[str, Any]:
        """The configuration, overridden by special_tokens_map.json unless it has `added_tokens_decoder`."""
        legacy = {} if "added_tokens_decoder" in self.config else self.optional("special_tokens_map.json")
        return {**self.config, **legacy}

    @cached_property
    def named(self) -> dict[str, str]:
        """Named special tokens, such as bos_token."""
        found = {}
        for key, value in self._merged_config.items():
            token = _content(value)
            if key.endswith("_token") and isinstance(token, str):
                found[key] = token
        return found

    @cached_property
    def special(self) -> frozenset[str]:
        """All tokens that the files declare special, whether or not they are added tokens."""
        found = set(self.named.values())
        for key in EXTRA:
            more = self._merged_config.get(key) or ()
            more = more.values() if isinstance(more, Mapping) else more if isinstance(more, list) else ()
            found |= {token for token in map(_content, more) if isinstance(token, str)}
        return frozenset(found)

    @property
    def template(self) -> str | None:
        """The source of the chat template."""
        return self.template_for(tools=False)

    def template_for(self, tools: bool) -> str | None:
        """Return the source of the chat template for conversations with or without tools."""
        found = self.templates
        if tools and "tool_use" in found:
            return found["tool_use"]
        if found and "default" not in found:
            raise UnsupportedModel(f"{self.directory}: none of its chat templates is called default")
        return found.get("default") or None

    @cached_property
    def templates(self) -> dict[str, str]:
        """Sources of all chat templates by name."""
        if self._supplied:
            return {"default": self._supplied}
        return select_templates(self._stored_templates(), self._renderer)

    def _stored_templates(self) -> dict[str, str]:
        """Separate .jinja files take precedence over the configuration."""
        more = sorted((self.directory / TEMPLATES).glob("[!.]*.jinja"))
        files = {"default": self.directory / "chat_template.jinja", **{path.stem: path for path in more}}
        if found := {name: read_text(path) for name, path in files.items() if path.is_file()}:
            return found
        given = self.config.get("chat_template") or self.optional("chat_template.json").get("chat_template")
        if isinstance(given, list):
            given = {entry.get("name"): entry.get("template") for entry in given if isinstance(entry, Mapping)}
        named = given if isinstance(given, Mapping) else {} if given is None else {"default": given}
        if not all(isinstance(text, str) for text in named.values()):
            raise UnsupportedModel(f"{self.directory}: its chat template is not a string")
        return dict(named)

    def open(self) -> Any:
        """Return a `tokenizers.Tokenizer` with all added tokens, and without truncation, padding or dropout."""
        from tokenizers import AddedToken, Tokenizer

        try:
            tokenizer = Tokenizer.from_str(read_text(self.path))
        except Exception as error:  # the library raises bare Exception
            raise UnsupportedModel(f"{self.path}: not a readable tokenizer: {error}") from error
        tokenizer.no_truncation()
        tokenizer.no_padding()
        if getattr(tokenizer.model, "dropout", None):
            tokenizer.model.dropout = None
        self._space_as_llama(tokenizer)
        tokenizer.encode_special_tokens = bool(self.config.get("split_special_tokens"))
        known = {token.content for token in tokenizer.get_added_tokens_decoder().values()}
        wanted = {
            entry["content"]: {name: bool(entry[name]) for name in FLAGS if name in entry}
            for entry in self.added.values()
        }
        for token in sorted(self.special):  # unless added, a vocabulary entry would go through BPE merging
            if token and tokenizer.token_to_id(token) is not None:
                wanted.setdefault(token, {"special": True, "normalized": False})
        tokenizer.add_tokens([AddedToken(token, **flags) for token, flags in wanted.items() if token not in known])
        for number, entry in self.added.items():
            token = entry["content"]
            if tokenizer.token_to_id(token) != number:
                raise UnsupportedModel(
                    f"{self.directory}: an added token {token!r} has the id {number}, which conflicts with "
                    "tokenizer.json; save the tokenizer again"
                )
        added = {number: token.content for number, token in tokenizer.get_added_tokens_decoder().items()}
        if surplus := self._without_embedding(added, tokenizer.get_vocab_size(with_added_tokens=False)):
            raw = json.loads(tokenizer.to_str())
            raw["added_tokens"] = [entry for entry in raw["added_tokens"] if entry["id"] not in surplus]
            tokenizer = Tokenizer.from_str(json.dumps(raw))
            tokenizer.encode_special_tokens = bool(self.config.get("split_special_tokens"))
        return tokenizer

    @cached_property
    def _embedding_rows(self) -> int:
        rows = text_fields(read_record(self.directory / "config.json")).get("vocab_size")
        return rows if isinstance(rows, int) else 0

    def _without_embedding(self, tokens: Mapping[int, str], base_size: int) -> set[int]:
        """Return the ids of added tokens beyond the model's embedding, such as Gemma 3 1B's image token.

        They are left out of the vocabulary. If prompts need one of them, all stay, so that engines refuse the model.
        `base_size` is the size of the vocabulary without added tokens.
        """
        rows = self._embedding_rows
        if rows < max(base_size, 1):
            return set()
        surplus = {number for number in tokens if number >= rows}
        needed = any(tokens[number] in text for number in surplus for text in self._prompt_texts)
        return set() if needed else surplus

    @cached_property
    def _prompt_texts(self) -> list[str]:
        """The chat templates, and the tokens that begin and end a text."""
        texts = [self.named.get("bos_token", ""), self.named.get("eos_token", "")]
        with suppress(UnsupportedModel, OSError, ValueError):  # A broken template fails only chats.
            texts += self._stored_templates().values()
        return texts

    def _space_as_llama(self, tokenizer: Any) -> None:
        """Match how transformers loads LlamaTokenizer, regardless of tokenizer.json: prepend a space to the text, and
        to text after a control token only if `legacy` is set.
        """
        from tokenizers.pre_tokenizers import Metaspace

        if str(self.config.get("tokenizer_class")).removesuffix("Fast") != "LlamaTokenizer":
            return
        if "Prepend" not in str(read_json(self.path).get("normalizer")):  # other tokenizers reuse the class name
            return
        scheme = "always" if self.config.get("legacy") else "first"
        tokenizer.normalizer = None
        tokenizer.pre_tokenizer = Metaspace(
            prepend_scheme="never" if self.config.get("add_prefix_space") is False else scheme, split=False
        )

    def memoized[T](self, compute: Callable[[TokenizerFiles], T]) -> T:
        """Return `compute(self)`, computed once per content of tokenizer.json and of the settings that affect it.

        This is for small results such as digests. A starting node needs them a dozen times, and parsing is slow.
        """
        try:
            with self.path.open("rb") as file:
                digest = hashlib.file_digest(file, "sha256")
        except OSError:
            return compute(self)  # It raises the error that explains the problem.
        digest.update(ascii((self.added, sorted(self.special), self._embedding_rows, self._prompt_texts)).encode())
        key = (compute, digest.digest())
        value = _memoized.get(key)
        if value is None:
            value = compute(self)
            if len(_memoized) >= _MAX_MEMOIZED:
                _memoized.clear()
            _memoized[key] = value
        return cast(T, value)

    def entries(self) -> list[str]:
        """Return the raw vocabulary by id, including added tokens. Unused ids have empty entries."""
        if not self.path.is_file():
            raise UnsupportedModel(f"{self.directory}: no tokenizer.json; save the tokenizer in the fast format")
        raw = read_json(self.path)
        try:
            known = raw["model"]["vocab"]
            pairs = known.items() if isinstance(known, Mapping) else ((e[0], i) for i, e in enumerate(known))
            by_id = {int(i): str(token) for token, i in pairs}
            by_id.update({int(entry["id"]): str(entry["content"]) for entry in raw.get("added_tokens", ())})
        except (KeyError, TypeError, ValueError, IndexError) as error:
            what = f"{type(error).__name__}: {error}"
            raise UnsupportedModel(f"{self.path}: unknown tokenizer layout ({what})") from error
        by_id.update({number: entry["content"] for number, entry in self.added.items()})
        for number in self._without_embedding(by_id, len(known)):
            del by_id[number]
        if not by_id or not 0 <= min(by_id) <= max(by_id) < 1 << 24:
            raise UnsupportedModel(f"{self.path}: the vocabulary is empty or has impossible ids")
        return [by_id.get(i, "") for i in range(max(by_id) + 1)]
