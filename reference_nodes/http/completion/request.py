"""Validate the JSON body of an OpenAI chat or text completion request and convert it to a typed request. No I/O.

Each field is applied, reported in ``Request.ignored``, or rejected by name.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from dsdproto.sampling.parameters import Q16, ParameterError, SamplingParameters
from reference_nodes.http.base.errors import ApiError, invalid
from reference_nodes.http.completion.multiple_choices import MAX_CHOICES, MAX_PROMPTS
from reference_nodes.http.parsers.fields import Fields, agreed, checked
from reference_nodes.http.parsers.history import read_conversation
from reference_nodes.http.parsers.logprobs import read_logprobs
from reference_nodes.http.parsers.penalties import PENALTIES, read_parameters
from reference_nodes.http.parsers.reasoning import BUDGETS, read_reasoning
from reference_nodes.http.parsers.retention import with_retention
from reference_nodes.http.parsers.samplers import apply_samplers
from reference_nodes.http.parsers.structured import CONSTRAINT_FIELDS, read_output_grammar
from reference_nodes.http.parsers.template_variables import read_variables
from reference_nodes.http.parsers.tools import read_tools
from reference_nodes.http.parsers.tracking import unwrap
from reference_nodes.http.parsers.unsupported import ignored_fields, reject_unless_neutral
from reference_nodes.http.parsers.unsupported_fields import (
    EQUIVALENTS,
    HINTS,
    LABELS,
    NO_OP_VALUES,
    SERVER_FEATURES,
    suggest_field,
)
from reference_nodes.text.field_aliases import standard_name
from reference_nodes.text.prompt.reasoning_setting import with_switch
from reference_nodes.text.request import Infill, Message, Request

MAX_STOPS, MAX_STOP_CHARACTERS = 1024, 1024
MAX_SALT_CHARACTERS = 256
MAX_TOKENS = (1 << 32) - 1
"""The largest ``max_tokens`` that a session contract can carry."""
NO_BOUND = -1
"""The value that many clients use for "no limit"."""
RANDOM_SEEDS = (-1, (1 << 32) - 1)
"""The seed that means "random" in llama.cpp and Ollama, signed and unsigned."""

KNOWN = (
    "model", "messages", "prompt", "max_tokens", "max_completion_tokens", "temperature", "top_p", "top_k", "seed",
    "stop", "stream", "stream_options", "speculative", "commit", "cache_salt", "tools", "tool_choice",
    "parallel_tool_calls", "reasoning_effort", "enable_thinking", "thinking", *BUDGETS,
    "chat_template_kwargs", "stop_token_ids", "ignore_eos", "min_tokens", "n", "best_of", *CONSTRAINT_FIELDS,
    *PENALTIES, *NO_OP_VALUES,
)  # fmt: skip
"""Fields for which a likely misspelling is rejected rather than ignored."""
MAX_UNKNOWN = 32
"""Maximum number of unknown fields in a request."""
INLINE, SEPARATE, HIDDEN = ("none", "raw"), ("auto", "deepseek", "parsed"), "hidden"
"""Values of ``reasoning_format`` in llama.cpp and Groq: reasoning inline in the text, in its own field, or omitted."""
REASONING_FORMATS = (*INLINE, *SEPARATE, HIDDEN, "deepseek-legacy")


def read_chat(document: object, logprobs: bool = False, openai: bool = False) -> Request:
    """Parse the body of ``/v1/chat/completions``. Raises :class:`ApiError`.

    :param logprobs: whether the caller can return logprobs; if not, requests for them are rejected.
    :param openai: whether the response has OpenAI's format. Only that has token IDs, an echo, and choices for several
        prompts.
    """
    fields = Fields(document)
    token_ids = openai and bool(fields.take_if("return_token_ids", bool))
    num_logprobs = read_logprobs(fields, chat=True) if logprobs else None
    messages, prefix = read_conversation(fields)
    limit = fields.take("max_completion_tokens", int)
    tools, calls = read_tools(fields)
    one_call = fields.take("parallel_tool_calls", bool) is False
    reasoning = fields.tracked.consume("reasoning") if isinstance(fields.left.get("reasoning"), dict) else {}
    variables, budget, names = read_reasoning(fields, read_variables(fields))
    truncate = fields.choose("truncation", ("auto", "disabled"), "disabled") == "auto"
    style = fields.raw("reasoning_format") if fields.left.get("reasoning_format") in REASONING_FORMATS else None
    fields.ignore("reasoning_format")  # Any other value means nothing.
    if style == "deepseek-legacy":  # It has the reasoning in both places.
        raise invalid("reasoning_format", f"is {style!r}; use 'auto', 'none' or 'hidden'.", "unsupported_value")
    inline = fields.take_if("separate_reasoning", bool) is False or style in INLINE
    hidden = (
        fields.take_if("include_reasoning", bool) is False,
        Fields(reasoning).take_if("exclude", bool),  # OpenRouter's
        style == HIDDEN,
    )
    request = _request(fields, messages, "", limit, num_logprobs)
    request = replace(request, thoughts="inline" if inline else "auto", hides_reasoning=any(hidden))
    if request.ignore_eos and calls.binds:  # A grammar constrains the tool calls.
        raise invalid("ignore_eos", "cannot be combined with a required tool call, which ends the response.")
    request = replace(request, tools=tools, calls=calls, one_call=one_call, truncate=truncate, prefix=prefix)
    request = replace(request, token_ids=token_ids)
    return with_switch(replace(request, variables=variables, reasoning_budget=budget, reasoning_fields=names))


def read_completion(document: object, logprobs: bool = False, openai: bool = False) -> Request:
    """Parse the body of ``/v1/completions``, like :func:`read_chat`. Raises :class:`ApiError`."""
    fields = Fields(document)
    num_logprobs = read_logprobs(fields, chat=False) if logprobs else None
    for name in ("think", "thinking", "enable_thinking"):  # There is no chat template that could start reasoning.
        fields.accept(name, False)
    prompts, suffix = _prompts(fields.raw("prompt")), fields.take("suffix", str)
    if len(prompts) > 1 and not openai:
        raise invalid("prompt", "contains several prompts; send a request for each.", "unsupported_value")
    if suffix and not all(isinstance(prompt, str) for prompt in prompts):
        raise invalid("suffix", "needs a `prompt` that is text.", "unsupported_value")
    token_ids, echo = (openai and bool(fields.take_if(name, bool)) for name in ("return_token_ids", "echo"))
    if suffix and echo:
        raise invalid("echo", "cannot be combined with `suffix`.", "unsupported_value")
    prompt_only = echo and type(fields.left.get("max_tokens")) is int and fields.left["max_tokens"] == 0
    if prompt_only:
        fields.raw("max_tokens")
    request = replace(
        _request(fields, (), prompts[0], 1 if prompt_only else None, num_logprobs),
        infill=Infill(suffix) if suffix else None,
        prompts=prompts if len(prompts) > 1 else (),
        echo=echo,
        token_ids=token_ids,
    )
    if not prompt_only:
        return request
    # A session generates at least one token, which must not count as a stop.
    return replace(request, prompt_only=True, ignore_eos=True, stop_tokens=(), shape=None)


def _request(
    fields: Fields,
    messages: tuple[Message, ...],
    prompt: str | tuple[int, ...],
    limit: int | None,
    logprobs: int | None,
) -> Request:
    """Parse the fields that both endpoints share.

    :param limit: the value of ``max_completion_tokens``, if given.
    """
    for alias, value in list(fields.left.items()):
        if (name := standard_name(alias, value)) != alias:
            fields.rename(alias, name)
    min_tokens = fields.take("min_tokens", int) or 0
    switched_off = apply_samplers(fields)
    # A chat template adds the special tokens itself.
    reject_unless_neutral(fields, {"add_special_tokens": (not messages,)})
    request = Request(
        model=fields.take("model", str),
        messages=messages,
        prompt=prompt,
        max_tokens=_max_tokens(fields, limit),
        sampling=_sampling(fields),
        seed=_seed(fields),
        stop=_stop(fields.raw("stop")),
        stream=fields.take("stream", bool) or False,
        include_usage=_include_usage(fields.raw("stream_options")),
        drafts=_drafts(fields),
        quorum=fields.choose("commit", ("solo", "quorum"), "solo") == "quorum",
        cache_salt=_salt(fields),
        parameters=read_parameters(fields),
        shape=read_output_grammar(fields),
        stop_tokens=_tokens(fields.take("stop_token_ids", list) or [], "stop_token_ids"),
        ignore_eos=fields.take("ignore_eos", bool) or False,
        count=_count(fields),
        logprobs=logprobs,
        min_tokens=min_tokens,
        given=dict.fromkeys(switched_off) or None,  # The model's defaults must not switch them on.
    )
    if not 0 <= min_tokens <= min(request.max_tokens or MAX_TOKENS, MAX_TOKENS):
        raise invalid(fields.name("min_tokens"), "must be 0 to `max_tokens`.")
    if request.quorum and logprobs is not None:
        raise invalid(
            "logprobs", 'cannot be combined with `commit`: "quorum", which replicates tokens but not logprobs.'
        )
    if request.ignore_eos and request.shape is not None:
        raise invalid("ignore_eos", f"cannot be combined with `{request.shape.param}`, which ends the response.")
    for name in ("prompt_cache_retention", "keep_alive"):
        request = with_retention(request, name, unwrap(fields.raw(name)))
    ttl = unwrap(fields.options("prompt_cache_options").raw("ttl"))
    request = with_retention(request, "prompt_cache_options.ttl", ttl)
    if fields.left.get("cache_prompt") is False:
        request = replace(request, cache_prompt=False)
    fields.accept("cache_prompt", True, False)
    _check_foreign(fields)
    return replace(request, ignored=(*request.ignored, *ignored_fields(fields)))


def _check_foreign(fields: Fields) -> None:
    """Consume other servers' fields that ask for nothing. Raises :class:`ApiError` for those that affect the output."""
    fields.discard(*LABELS)
    for name in (*KNOWN, *EQUIVALENTS):
        if name not in NO_OP_VALUES:
            fields.accept(name, "", [], {})
    for alias, name in EQUIVALENTS.items():
        fields.accept(alias, fields.tracked.get(name))
    reject_unless_neutral(fields, {**NO_OP_VALUES, **SERVER_FEATURES})
    unknown = {name: value for name, value in fields.left.items() if name not in HINTS and value not in ("", [], {})}
    if len(unknown) > MAX_UNKNOWN:
        text = f"The request has {len(unknown)} unknown fields; at most {MAX_UNKNOWN} are ignored."
        raise ApiError(400, text, code="unsupported_parameter")
    for name, value in unknown.items():
        if name in KNOWN:
            raise invalid(name, "is not valid for this endpoint.", "unsupported_parameter")
        if instead := suggest_field(name, KNOWN):
            raise invalid(name, f"is not a known field; did you mean `{instead}`?", "unsupported_parameter")
        if isinstance(value, int | float) and not isinstance(value, bool):  # probably a sampling parameter
            raise invalid(name, "is not a known field; omit it.", "unsupported_parameter")


# ---------------------------------------------------------------- text


def _prompts(value: object) -> tuple[str | tuple[int, ...], ...]:
    """Parse a prompt, which is text or token ids, or a list of prompts."""
    if value is None:
        raise invalid("prompt", "is missing.", "missing_required_parameter")
    if not (isinstance(value, list) and value and isinstance(value[0], str | list)):
        return (_prompt(value, "prompt"),)
    if len(value) > MAX_PROMPTS:
        raise invalid("prompt", f"has {len(value)} prompts; send at most {MAX_PROMPTS} per request.", "too_large")
    return tuple(_prompt(item, f"prompt[{index}]" if len(value) > 1 else "prompt") for index, item in enumerate(value))


def _prompt(value: object, name: str) -> str | tuple[int, ...]:
    return _tokens(value, name) if isinstance(value, list) else checked(value, str, name)


def _tokens(value: list[Any], name: str) -> tuple[int, ...]:
    ids = tuple(value) if set(map(type, value)) <= {int} else tuple(checked(item, int, name) for item in value)
    if ids and not 0 <= min(ids) <= max(ids) < 1 << 32:
        raise invalid(name, "contains a number that is not a token id.")
    return ids


def _stop(value: object) -> tuple[str, ...]:
    if value is None:
        return ()
    stops = [checked(item, str, "stop") for item in (value if isinstance(value, list) else [value]) if item != ""]
    if len(stops) > MAX_STOPS:
        raise invalid("stop", f"has {len(stops)} strings; at most {MAX_STOPS} are allowed.")
    for stop in stops:
        if len(stop) > MAX_STOP_CHARACTERS:
            raise invalid("stop", f"has a string of {len(stop)} characters; the limit is {MAX_STOP_CHARACTERS}.")
    return tuple(dict.fromkeys(stops))


# ---------------------------------------------------------------- numbers


def _max_tokens(fields: Fields, limit: int | None) -> int | None:
    """Reconcile ``max_tokens`` with ``max_completion_tokens`` (``limit``)."""
    value = agreed({"max_completion_tokens": limit, fields.name("max_tokens"): fields.take("max_tokens", int)})
    name = fields.name("max_tokens") if limit is None else "max_completion_tokens"
    if value == NO_BOUND:
        return None
    if value is not None and not 1 <= value <= MAX_TOKENS:
        raise invalid(name, f"must be 1 to {MAX_TOKENS}.")
    return value


def _sampling(fields: Fields) -> SamplingParameters:
    temperature, top_p, top_k = (
        fields.take(*item) for item in (("temperature", float), ("top_p", float), ("top_k", int))
    )
    try:
        return SamplingParameters.from_floats(
            1.0 if temperature is None else temperature,
            0 if top_k in (None, NO_BOUND) else top_k,
            1.0 if top_p is None else top_p or 1 / Q16,  # The smallest value keeps only the best token.
        )
    except ParameterError as error:
        raise ApiError(
            400, f"{str(error)[0].upper()}{str(error)[1:]}.", param=error.name, code="invalid_value"
        ) from error


def _count(fields: Fields) -> int:
    """Return ``n``, the number of choices. ``best_of`` must equal it, since no choice is discarded."""
    count = fields.take("n", int)
    count = 1 if count is None else count
    if not 1 <= count <= MAX_CHOICES:
        raise invalid(fields.name("n"), f"must be 1 to {MAX_CHOICES}.")
    if fields.take("best_of", int) not in (None, count):
        raise invalid("best_of", "must equal `n`: all choices are returned.", "unsupported_value")
    return count


def _seed(fields: Fields) -> int | None:
    seed = fields.take("seed", int)
    if seed is not None and not -(1 << 63) <= seed < 1 << 64:
        raise invalid("seed", "must fit into 64 bits.")
    return None if seed is None or seed in RANDOM_SEEDS else seed % (1 << 64)


def _salt(fields: Fields) -> str | None:
    salt = fields.take("cache_salt", str)
    if salt is not None and not 0 < len(salt) <= MAX_SALT_CHARACTERS:
        raise invalid("cache_salt", f"has {len(salt)} characters; 1 to {MAX_SALT_CHARACTERS} are allowed.")
    return salt


def _include_usage(value: object) -> bool:
    if value is None:
        return False
    options = Fields(value, "stream_options")
    wanted = options.take("include_usage", bool) or False
    for name in ("continuous_usage_stats", "include_obfuscation", "include_internal_content"):
        options.accept(name, False)
        options.ignore(name)
    options.end()
    return wanted


def _drafts(fields: Fields) -> bool:
    value = fields.raw("speculative")
    if value is None:
        return True
    options = Fields(value, "speculative")
    enabled = options.take("enabled", bool)
    options.end()
    return enabled is not False
