"""Continue text with a local draft model that has its own vocabulary."""

from __future__ import annotations

from collections.abc import Hashable

from dsdpmodels.files.tokens import Text

from ..base import (
    BackendError,
    DraftBackend,
    ExpandRequest,
    KeepsPrefixes,
    SharesPrefixes,
    SwapsPrefixes,
    cache_layout_of,
)
from .draft import TranslatingDraft


class LocalWriter:
    """A text generator that decodes greedily with any draft backend."""

    def __init__(self, backend: DraftBackend, text: Text) -> None:
        """``text``: the model's own tokenizer."""
        self.name, self.max_context = backend.name, backend.max_context
        self._backend, self._text = backend, text

    def write(self, key: Hashable, text: str, tokens: int) -> str:
        """Continue ``text`` by up to ``tokens`` tokens, stopping at an end-of-sequence token or the context limit."""
        prefix = self._text.encode(text)
        generated: list[int] = []
        while prefix and len(generated) < tokens:
            parents = range(len(generated))
            try:
                ((found,),) = self._backend.expand([ExpandRequest(key, prefix, generated, parents, (len(generated),))])
            except BackendError:
                break
            if not len(found.logits):
                break
            best = int(found.logits.argmax())
            token = best if found.ids is None else int(found.ids[best])
            if token in self._text.eos_ids:
                break
            generated.append(token)
        return self._text.whole([*prefix, *generated])[len(self._text.whole(prefix)) :]

    def release(self, key: Hashable) -> None:
        """Release the session's state."""
        self._backend.release(key)


class LocalTranslatingDraft(TranslatingDraft):
    """A `TranslatingDraft` over a model on this machine, whose KV cache can serve later sessions.

    :param own: that model's tokenizer. `text` and `vocab_size` are the target's.
    """

    def __init__(self, backend: DraftBackend, own: Text, text: Text, vocab_size: int) -> None:
        super().__init__(LocalWriter(backend, own), text, vocab_size)
        self._backend, self.cache_layout = backend, cache_layout_of(backend)

    def rename(self, key: Hashable, new: Hashable) -> None:
        """Transfer the KV cache of session `key` to session `new`, if the backend can."""
        if isinstance(self._backend, KeepsPrefixes):
            self._backend.rename(key, new)
        self.release(key)

    def mark_idle(self, key: Hashable) -> None:
        """See `SwapsPrefixes`."""
        if isinstance(self._backend, SwapsPrefixes):
            self._backend.mark_idle(key)

    def share(self, key: Hashable, source: Hashable, length: int) -> None:
        """See `SharesPrefixes`. `length` is in target tokens, so share everything; the model finds the divergence."""
        if isinstance(self._backend, SharesPrefixes):
            self._backend.share(key, source, self.max_context)

    def release(self, key: Hashable) -> None:
        """Release the session's state. It may hold a cached prefix even if it never drafted."""
        super().release(key)
        self._backend.release(key)
