"""Draft with a running server: in token ids if it has the target's vocabulary, and otherwise in text."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Hashable, Sequence

import numpy as np

from dsdpmodels.files.tokens import Text
from dsdpmodels.http_client import REQUEST_ERRORS, REQUEST_TIMEOUT_S, HttpClient, is_loading, summarize

from ..base import Candidates, Counters, DraftBackend, ExpandRequest, check_tree, path_to
from ._discovery import ServerInfo, client_for, discover, when_ready
from ._token_apis import LlamaServerApi, Logprobs, Prompt, SglangApi, TokenApi, VllmApi
from ._vocabulary_check import check_vocabulary, separator_id
from .draft import TranslatingDraft
from .server import MAX_CONTEXT, PROBE_TEXT, RETRY_DELAY_S, ServerWriter, writer_for

log = logging.getLogger("dsdp.models")

STARTUP_TIMEOUT_S = 120.0
"""A server may load its model or compile kernels on the first request. That is no reason to fall back to text."""


def open_server_draft(url: str, text: Text, vocab_size: int, report: Callable[[str], None]) -> DraftBackend:
    """Return a drafter for the server at ``url``, once it has loaded its model and returned a draft.

    A fallback to text logs a warning. Raises ServerError.

    :param text: the target's tokenizer.
    :param report: receives a line of progress.
    """
    return when_ready(url, lambda: _open(discover(url), text, vocab_size, report), report)


def _open(server: ServerInfo, text: Text, vocab_size: int, report: Callable[[str], None]) -> DraftBackend:
    client = client_for(server.url, STARTUP_TIMEOUT_S)
    try:
        api = _token_api(server, client, text)
        draft = TokenDraft(api, client.address, server.max_context or MAX_CONTEXT, text, vocab_size)
    except REQUEST_ERRORS as error:
        if is_loading(error):
            raise
        client.close()  # A simple server handles one connection at a time.
        writer = writer_for(server)
        writer.probe(STARTUP_TIMEOUT_S)
        log.warning("draft server %s: using text instead of token ids: %s", client.address, error)
        return TextDraft(writer, text, vocab_size)
    finally:
        client.close()
    client.timeout_s = REQUEST_TIMEOUT_S
    detail = f"with the top {draft.top_k}" if draft.top_k else "for greedy drafts, since it returns no"
    report(f"draft server {client.address}: using token ids {detail} log-probabilities")
    return draft


def _token_api(server: ServerInfo, client: HttpClient, text: Text) -> TokenApi:
    if server.kind == "ollama":
        raise ValueError("Ollama does not accept them")
    if server.kind == "llama-server":
        return LlamaServerApi(client, server.fields, server.num_slots, separator_id(text))
    if server.kind == "sglang":
        return SglangApi(client, server.fields)
    return VllmApi(client, server.fields)


class TextDraft(TranslatingDraft):
    """A drafter that retokenizes a server's greedy completions."""

    def __init__(self, writer: ServerWriter, text: Text, vocab_size: int) -> None:
        super().__init__(writer, text, vocab_size)
        self._writer = writer

    @property
    def server_failure(self) -> str | None:
        """Why the last request failed, if it did."""
        return self._writer.failure


class TokenDraft:
    """A drafter (see `DraftBackend`) whose logits are a server's top log-probabilities.

    The constructor raises `REQUEST_ERRORS` unless the server has the vocabulary of ``text`` and returns token ids.
    """

    def __init__(self, api: TokenApi, name: str, max_context: int, text: Text, vocab_size: int) -> None:
        self.name = name
        self.max_context = max_context
        self.vocab_size = vocab_size
        self.counters = Counters()
        self.server_failure: str | None = None
        """why the last request failed, if it did"""
        self._api = api
        self._text = text
        self._retry_at: float | None = None
        self.top_k = self._negotiate()

    def expand(self, requests: Sequence[ExpandRequest]) -> list[list[Candidates]]:
        """See `DraftBackend`. There are no candidates while the server fails. Raises BadRequest."""
        sessions = []
        for request in requests:
            check_tree(request.prefix, request.tokens, request.parents, self.vocab_size)
            prefix = list(map(int, request.prefix))
            sessions.append([prefix + path_to(request, node) for node in request.nodes])
        # One prompt that is too long would fail the requests of all sessions.
        results = self._predict([list(filter(self._fits, prompts)) for prompts in sessions])
        rows = (row for session in results for row in session)
        return [
            [self._candidates(next(rows, {}) if self._fits(prompt) else {}) for prompt in prompts]
            for prompts in sessions
        ]

    def release(self, key: Hashable) -> None:
        """Do nothing: the server manages its own cache."""

    def _fits(self, prompt: Prompt) -> bool:
        return len(prompt) < self.max_context

    def _negotiate(self) -> int:
        """Check the vocabulary, and return the number of log-probabilities to request."""
        check_vocabulary(self._api.detokenize, self._text, self.vocab_size)
        *preferred, last = self._api.top_k_choices
        for top_k in preferred:
            try:
                self._probe(top_k)
                return top_k
            except ValueError as error:
                if is_loading(error):
                    raise
                log.debug("%s does not return %d log-probabilities: %s", self.name, top_k, error)
        self._probe(last)
        return last

    def _probe(self, top_k: int) -> None:
        ((row,),) = self._api.predict([[self._text.encode(PROBE_TEXT)]], top_k)
        if not row:
            raise ValueError("it returned no token for a test prompt")

    def _predict(self, sessions: list[list[Prompt]]) -> list[list[Logprobs]]:
        if not any(sessions) or (self._retry_at is not None and time.monotonic() < self._retry_at):
            return []
        try:
            if self._retry_at is not None:
                self.top_k = self._negotiate()  # The server may have restarted with another model.
                self._retry_at = None
            results = self._api.predict(sessions, self.top_k)
        except REQUEST_ERRORS as error:
            log.warning("the draft request to %s failed: %s", self.name, error)
            self.server_failure = summarize(error)
            self._retry_at = time.monotonic() + RETRY_DELAY_S
            return []
        self.server_failure = None
        self.counters.forwards += 1
        self.counters.rows += sum(map(len, sessions))
        return results

    def _candidates(self, row: Logprobs) -> Candidates:
        ids = sorted(token for token in row if token < self.vocab_size)  # The server's output head may be padded.
        return Candidates(np.array(ids, np.int32), np.array([row[token] for token in ids], np.float32))
