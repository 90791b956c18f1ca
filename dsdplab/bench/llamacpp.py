"""llama.cpp as an in-process baseline: the same weights, greedy, with and without its own speculative decoding.

The `xllamacpp` package provides llama.cpp's server as a library. The server must listen somewhere, so it gets an unused
Unix socket in a private directory.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import Any

import trio

from dsdpmodels.base import BackendError
from dsdpmodels.files._gguf.export import fits_four_bits, write_gguf
from dsdpmodels.files.hf_files import read_config, read_weights
from dsdpmodels.files.models_store import locate
from dsdpmodels.loading import read_draft
from dsdpsystem._install import install_command
from reference_nodes.text.vocabulary import Vocabulary

PLAIN, NGRAM, DRAFT = "llama.cpp", "llama.cpp n-gram", "llama.cpp draft"
MODES = (PLAIN, NGRAM, DRAFT)
HEAD = "llama.cpp with the head"
"""An additional mode, for files with a draft head."""
INSTALL = f"llama.cpp is not installed and was left out: {install_command('bench')}"
CONTEXT = 4096
TRIALS, TRIAL_TOKENS = 4, 24
TRIAL_PROMPT = tuple(range(128))
"""Token ids for choosing settings when a benchmark has no prompt yet."""
DRAFT_TYPE = "Q4_0"
"""llama.cpp's fastest weight type on a CPU."""


@dataclass(frozen=True, slots=True)
class Response:
    tokens: tuple[int, ...]
    seconds: float
    """Seconds from the request to the last token."""
    seconds_per_token: float
    """Decoding time per token, after the first."""
    share: float
    """This process's CPU time during the request, divided by the wall-clock time."""


class Engine:
    """llama.cpp with one model and one speculative decoding mode."""

    def __init__(
        self,
        name: str,
        model: Path,
        threads: int,
        vocabulary: Vocabulary | None,
        draft: Path | None = None,
        context: int = CONTEXT,
        flash_attention: bool = False,
    ) -> None:
        """``name`` is one of :data:`MODES`, or :data:`HEAD`. Without a ``vocabulary``, responses have only timings.

        Raises BackendError if llama.cpp cannot load the model.
        """
        import xllamacpp

        self.name, self._vocabulary = name, vocabulary
        self._home = tempfile.TemporaryDirectory(prefix="dsdp-llama-")
        params = xllamacpp.CommonParams()
        params.model.path = str(model)
        params.hostnames = [str(Path(self._home.name) / "unused.sock")]
        params.n_ctx, params.n_parallel, params.verbosity, params.n_threads_http = context, 1, 0, 1
        params.flash_attn_type = xllamacpp.llama_flash_attn_type(int(flash_attention))
        workers = [params.cpuparams, params.cpuparams_batch]
        kinds = xllamacpp.common_speculative_type
        if name == NGRAM:
            params.speculative.types = [kinds.COMMON_SPECULATIVE_TYPE_NGRAM_SIMPLE]
        if name == HEAD:
            params.speculative.types = [kinds.COMMON_SPECULATIVE_TYPE_DRAFT_MTP]
        if name == DRAFT:
            params.speculative.types = [kinds.COMMON_SPECULATIVE_TYPE_DRAFT_SIMPLE]
            params.speculative.draft.mparams.path = str(draft)
        if name in (DRAFT, HEAD):
            workers += [params.speculative.draft.cpuparams, params.speculative.draft.cpuparams_batch]
        for each in workers:
            each.n_threads = threads
        try:
            self._server = xllamacpp.Server(params)
        except RuntimeError as error:
            raise BackendError(f"llama.cpp cannot load {model.name}: {error}") from error

    def answer(self, prompt: Sequence[int], max_tokens: int, cached: bool = False) -> Response:
        """Decode greedily from token ids. Blocks, but lets other threads run. Raises BackendError.

        :param cached: reuse the KV cache for any prefix shared with the previous prompt.
        """
        request = {"prompt": list(prompt), "n_predict": max_tokens, "cache_prompt": cached, "temperature": 0.0}
        request["ignore_eos"] = self._vocabulary is None  # A trial needs all its tokens, whatever the prompt.
        begin, spent = time.perf_counter(), time.process_time()
        found = self._server.handle_completions(request)
        seconds, spent = time.perf_counter() - begin, time.process_time() - spent
        if "timings" not in found:
            raise BackendError(f"{self.name} did not answer: {found}")
        timings, choice = found["timings"], found["choices"][0]
        num_tokens = timings["predicted_n"]
        return Response(
            self._ids(choice, num_tokens),
            seconds,
            timings["predicted_ms"] / 1e3 / max(1, num_tokens - 1),
            spent / seconds,
        )

    def _ids(self, choice: dict[str, Any], count: int) -> tuple[int, ...]:
        """Re-encode the response text, which is all that llama.cpp returns, as `count` ids. Pads with -1."""
        if self._vocabulary is None:
            return (-1,) * count
        ids = self._vocabulary.encode_more(choice["text"])
        if choice.get("finish_reason") == "stop":
            ids += self._vocabulary.stop_tokens[:1]
        return tuple([*ids, *(-1,) * (count - len(ids))][:count])


@dataclass(frozen=True, slots=True)
class Chosen:
    """llama.cpp engines with the settings that are fastest on this machine."""

    engines: list[Engine]
    weights: str
    """The ggml type of the target's weights."""
    threads: int


def missing() -> str:
    """Return an installation hint if llama.cpp is missing, or else ""."""
    try:
        import xllamacpp  # noqa: F401
    except ImportError:
        return INSTALL
    return ""


def context_for(prompts: Sequence[Sequence[int]], max_tokens: int) -> int:
    """Return a context size that fits any prompt, its response, and as many draft tokens as response tokens."""
    return max(CONTEXT, *(len(prompt) + 2 * max_tokens for prompt in prompts))


@contextmanager
def open_llamacpp(
    vocabulary: Vocabulary,
    drafters: Sequence[str],
    threads: Sequence[int],
    prompt: Sequence[int],
    context: int = CONTEXT,
    reads: bool = False,
) -> Iterator[Chosen]:
    """Yield an engine for each mode, with the weight type, thread count and attention that are fastest here.

    :param drafters: draft models. The first that has weights is also llama.cpp's draft model.
    :param threads: thread counts to choose from.
    :param prompt: token ids for the trial runs.
    :param context: context size in tokens, for prompt and response.
    :param reads: optimize for prefill instead of decoding.

    Raises ModelError, or BackendError if llama.cpp or GGUF does not support the model.
    """
    target = vocabulary.files
    assert target.path is not None
    config, weights = read_config(target.path), read_weights(target.path)
    with tempfile.TemporaryDirectory(prefix="dsdp-gguf-") as name:
        folder, draft = Path(name), None
        # Only lossless types: coarser quantization would be a different model.
        for kind in kinds_of(weights):
            write_gguf(folder / f"{kind}.gguf", config, weights, target.path, kind)
        for files in map(locate, drafters):
            if draft is None and files.path is not None:
                _check_cancelled()
                draft = folder / "draft.gguf"
                write_gguf(draft, *read_draft(files, target), target.path, DRAFT_TYPE)
        kind, count = fastest(
            {
                (kind, count): Engine(PLAIN, folder / f"{kind}.gguf", count, vocabulary, context=context)
                for kind in kinds_of(weights)
                for count in dict.fromkeys(threads)
            },
            prompt,
            reads,
        )
        flash = flash_attention_is_faster(folder / f"{kind}.gguf", count, prompt, reads)
        engines = [
            Engine(mode, folder / f"{kind}.gguf", count, vocabulary, draft, context, flash)
            for mode in MODES
            if mode != DRAFT or draft is not None
        ]
        yield Chosen(engines, kind, count)


def flash_attention_is_faster(
    model: Path, threads: int, prompt: Sequence[int] = TRIAL_PROMPT, prefill: bool = False
) -> bool:
    """Time decoding, or the `prefill`, with and without flash attention. Raises BackendError.

    llama.cpp enables it by default, but on many CPUs that slows decoding down.
    """
    context = len(prompt) + 2 * TRIAL_TOKENS
    engines = {flash: Engine(PLAIN, model, threads, None, None, context, flash) for flash in (False, True)}
    return fastest(engines, prompt, prefill)


def fastest[T](engines: Mapping[T, Engine], prompt: Sequence[int], reads: bool) -> T:
    """Return the key of the engine with the fastest decoding, or with `reads`, the fastest prefill.

    Trials are interleaved and each engine's best time counts, because a trial can take 50% longer when it is the first
    or when another process is busy.
    """
    best_s = dict.fromkeys(engines, inf)
    for _ in range(TRIALS):
        for name, engine in engines.items():
            _check_cancelled()
            found = engine.answer(prompt, 1 if reads else TRIAL_TOKENS)
            best_s[name] = min(best_s[name], found.seconds if reads else found.seconds_per_token)
    return min(best_s, key=lambda name: best_s[name])


def _check_cancelled() -> None:
    """Let Ctrl-C stop the search for settings, which can take minutes in a worker thread."""
    with suppress(RuntimeError):  # The caller is not a Trio worker thread.
        trio.from_thread.check_cancelled()


def kinds_of(weights: Any) -> tuple[str, ...]:
    """Return the GGUF types that hold these weights without loss."""
    return ("F16", "Q4_1") if fits_four_bits(weights) else ("F16",)
