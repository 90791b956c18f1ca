"""llama.cpp's server as the baseline for ``dsdp bench structured``, with the same weights, prompts and schemas."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

import trio

from dsdplab.bench._structured_requests import Question
from dsdplab.bench.llama_server import open_llama_server
from dsdplab.bench.spread import spread as quartiles
from dsdpmodels.base import BackendError
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.http_client import HttpClient
from reference_nodes.text.response.session_stats import ratio

CONTEXT = 2048


class LlamaBaseline:
    """Queries llama.cpp's server and collects results. If it is not running, ``address`` is None; see ``reason``."""

    def __init__(self, address: str | None, reason: str = "--no-llamacpp") -> None:
        self.reason = reason
        self._address = address
        self._seconds: list[float] = []
        self._tokens = self._num_valid = 0

    async def ask(self, question: Question, temperature: float, max_tokens: int, counts: bool = True) -> None:
        """Send one request, and record the result unless ``counts`` is false (warm-up)."""
        if self._address is None:
            return
        sampling = question.contract.sampling
        body = {
            "prompt": list(question.contract.prompt), "json_schema": question.whole_schema, "n_predict": max_tokens,
            "temperature": temperature, "seed": sampling.seed, "top_k": 0, "top_p": 1.0, "min_p": 0.0,
        }  # fmt: skip
        begin = time.perf_counter()
        answer = await trio.to_thread.run_sync(_post, f"{self._address}/completion", body)
        if counts:
            self.add(time.perf_counter() - begin, answer["tokens_predicted"], question.is_right(answer["content"]))

    def add(self, seconds: float, tokens: int, right: bool) -> None:
        """Record one response."""
        self._seconds.append(seconds)
        self._tokens += tokens
        self._num_valid += right

    @property
    def rate(self) -> float:
        """Tokens per second including prefill, or 0 if the server did not run."""
        return self._tokens / sum(self._seconds) if self._seconds else 0.0

    def document(self) -> dict[str, Any]:
        if not self._seconds:
            return {"not_run": self.reason}
        return {
            "valid_fraction": ratio(self._num_valid, len(self._seconds)),
            "tokens_per_second": round(self.rate, 1),
            "tokens": self._tokens,
            "answer_s": quartiles(self._seconds),
        }


@contextmanager
def open_baseline(files: ModelFiles, threads: int) -> Iterator[LlamaBaseline]:
    """Start the server with `threads` compute threads, or skip it if that is 0."""
    with ExitStack() as stack:
        try:
            found = LlamaBaseline(
                stack.enter_context(open_llama_server(files, 1, CONTEXT, threads)) if threads else None
            )
        except (BackendError, ImportError, OSError) as error:
            found = LlamaBaseline(None, str(error))
        yield found


def _post(url: str, body: dict[str, Any]) -> dict[str, Any]:
    with closing(HttpClient(url, None)) as client:
        found: dict[str, Any] = client.request("", body)
    return found
