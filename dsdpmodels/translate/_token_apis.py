"""The token id APIs of llama-server, vLLM and SGLang.

Each request generates one token. The server cannot draft further by itself, because the next token depends on the
session's shared randomness, which the node applies to the returned log-probabilities.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Protocol

from dsdpmodels.http_client import HttpClient

Prompt = list[int]
Logprobs = dict[int, float]
"""Natural log-probabilities of the next token at temperature 1, by token id."""

MAX_LOGPROB_MAGNITUDE = 9999.0
"""vLLM reports a probability of zero as -9999, and llama-server as the lowest float."""
FORCING_BIAS = 1000.0


class TokenApi(Protocol):
    """A server that takes token ids. Methods raise `REQUEST_ERRORS`."""

    top_k_choices: tuple[int, ...]
    """numbers of log-probabilities to try, in order; 0 requests only the greedy token"""

    def detokenize(self, tokens: Sequence[int]) -> str:
        """Return the text of ``tokens``, including special tokens."""
        ...

    def predict(self, sessions: Sequence[Sequence[Prompt]], top_k: int) -> list[list[Logprobs]]:
        """Return the likeliest next tokens for each prompt of each session."""
        ...


class LlamaServerApi:
    """llama-server's ``/completion`` (see `TokenApi`).

    :param fields: added to each request.
    :param ascii_token: any token that is a printable ASCII character.
    """

    top_k_choices: tuple[int, ...] = (40, 0)

    def __init__(self, client: HttpClient, fields: dict[str, str], num_slots: int, ascii_token: int) -> None:
        self._client = client
        self._fields = fields
        self._num_slots = num_slots
        self._ascii_token = ascii_token

    def detokenize(self, tokens: Sequence[int]) -> str:
        return _detokenize(self._client, {**self._fields, "tokens": tokens}, "content")

    def predict(self, sessions: Sequence[Sequence[Prompt]], top_k: int) -> list[list[Logprobs]]:
        # Each prompt of a request takes a slot with its own KV cache. Batching sessions keeps them from overwriting
        # each other's slot, but batching the branches of one session would prefill its prompt again.
        results: list[list[Logprobs]] = [[] for _ in sessions]
        for branch in range(max(map(len, sessions), default=0)):
            active = [index for index, prompts in enumerate(sessions) if branch < len(prompts)]
            for start in range(0, len(active), self._num_slots):
                batch = active[start : start + self._num_slots]
                rows = self._complete([sessions[index][branch] for index in batch], top_k)
                for index, row in zip(batch, rows):
                    results[index].append(row)
        return results

    def _complete(self, prompts: list[Prompt], top_k: int) -> list[Logprobs]:
        body: dict[str, Any] = {
            **self._fields,
            "prompt": prompts if len(prompts) > 1 else prompts[0],
            "n_predict": 1,
            "n_probs": top_k,
            "temperature": 0,
            "cache_prompt": True,
            "return_tokens": True,
            "response_fields": ["index", "tokens", "completion_probabilities"],  # The default echoes the prompt.
        }
        if top_k:
            # If the sampled token is part of a UTF-8 character, the server fails or omits the probabilities.
            # So force a harmless one. The probabilities are computed before the bias.
            body["logit_bias"] = [[self._ascii_token, FORCING_BIAS]]
        response = self._client.request("/completion", body)
        results = _in_order(response, len(prompts)) if len(prompts) > 1 else [response]
        return [self._parse(result, top_k) for result in results]

    @staticmethod
    def _parse(result: object, top_k: int) -> Logprobs:
        match result:
            case {"completion_probabilities": [{"top_logprobs": [_, *_] as entries}, *_]}:
                if all(isinstance(entry, dict) for entry in entries):
                    return _logprobs((entry.get("id"), entry.get("logprob")) for entry in entries)
            case {"tokens": [*tokens]} if not top_k:
                return _logprobs((token, 0.0) for token in tokens[:1])
        raise ValueError("/completion returned no token ids in completion_probabilities[0].top_logprobs")


class VllmApi:
    """vLLM's ``/v1/completions`` (see `TokenApi`). ``fields`` are added to each request."""

    top_k_choices: tuple[int, ...] = (40, 20, 5, 0)
    """vLLM rejects more than its ``--max-logprobs``, which is 20 by default"""

    def __init__(self, client: HttpClient, fields: dict[str, str]) -> None:
        self._client = client
        self._fields = fields

    def detokenize(self, tokens: Sequence[int]) -> str:
        return _detokenize(self._client, {**self._fields, "tokens": tokens}, "prompt")

    def predict(self, sessions: Sequence[Sequence[Prompt]], top_k: int) -> list[list[Logprobs]]:
        # Branches share their prefix through vLLM's prefix cache, so one batch holds them all.
        prompts = [prompt for session in sessions for prompt in session]
        body = {
            **self._fields,
            "prompt": prompts,
            "max_tokens": 1,
            "logprobs": top_k,
            "temperature": 0,
            "return_tokens_as_token_ids": True,
        }
        response = self._client.request("/v1/completions", body)
        choices = response.get("choices") if isinstance(response, dict) else None
        rows = map(self._parse, _in_order(choices, len(prompts)))
        return [[next(rows) for _ in session] for session in sessions]

    @staticmethod
    def _parse(choice: object) -> Logprobs:
        match choice:
            case {"logprobs": {"top_logprobs": [dict(top), *_]}} if all(key.startswith("token_id:") for key in top):
                return _logprobs((int(key.removeprefix("token_id:")), value) for key, value in top.items())
        raise ValueError("/v1/completions returned no token ids in logprobs.top_logprobs")


class SglangApi:
    """SGLang's ``/generate`` (see `TokenApi`). ``fields`` select the tokenizer."""

    top_k_choices: tuple[int, ...] = (40, 0)

    def __init__(self, client: HttpClient, fields: dict[str, str]) -> None:
        self._client = client
        self._fields = fields

    def detokenize(self, tokens: Sequence[int]) -> str:
        return _detokenize(self._client, {**self._fields, "tokens": tokens, "skip_special_tokens": False}, "text")

    def predict(self, sessions: Sequence[Sequence[Prompt]], top_k: int) -> list[list[Logprobs]]:
        prompts = [prompt for session in sessions for prompt in session]
        body = {
            "input_ids": prompts,
            # SGLang applies the temperature to the log-probabilities that it returns.
            "sampling_params": {"max_new_tokens": 1, "temperature": 1 if top_k else 0},
            "return_logprob": bool(top_k),
            "top_logprobs_num": top_k,
        }
        results = self._client.request("/generate", body)
        if not isinstance(results, list) or len(results) != len(prompts):
            raise ValueError("/generate did not return a result for each prompt")
        rows = (self._parse(result, top_k) for result in results)
        return [[next(rows) for _ in session] for session in sessions]

    @staticmethod
    def _parse(result: object, top_k: int) -> Logprobs:
        match result:
            case {"meta_info": {"output_top_logprobs": [[_, *_] as entries, *_]}}:
                # Each entry is [log-probability, token id, text].
                if all(isinstance(entry, list) and len(entry) >= 2 for entry in entries):
                    return _logprobs((entry[1], entry[0]) for entry in entries)
            case {"output_ids": [*_, token]} if not top_k:
                return _logprobs([(token, 0.0)])
        raise ValueError("/generate returned no token ids in meta_info.output_top_logprobs")


def _detokenize(client: HttpClient, body: dict[str, Any], field: str) -> str:
    response = client.request("/detokenize", body)
    text = response.get(field) if isinstance(response, dict) else None
    if not isinstance(text, str):
        raise ValueError(f"/detokenize returned no text in {field!r}")
    return text


def _in_order(results: object, count: int) -> list[object]:
    """Sort the results of a batch by their ``index``. Raises ValueError unless each prompt has one."""
    indexed: dict[int, object] = {}
    for result in results if isinstance(results, list) else ():
        match result:
            case {"index": int(index)}:
                indexed[index] = result
    if indexed.keys() != set(range(count)):
        raise ValueError(f"the response does not have a result for each of the {count} prompts")
    return [indexed[index] for index in range(count)]


def _logprobs(pairs: Iterable[tuple[object, object]]) -> Logprobs:
    """Validate (token id, log-probability) pairs, and drop impossible tokens. Raises ValueError."""
    found = {}
    for token, logprob in pairs:
        if type(token) is not int or token < 0 or not isinstance(logprob, int | float | None):
            raise ValueError(f"invalid token id or log-probability: {token!r:.40}, {logprob!r:.40}")
        if logprob is not None and abs(logprob) < MAX_LOGPROB_MAGNITUDE:
            found[token] = float(logprob)
    return found
