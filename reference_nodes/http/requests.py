"""Validate the JSON body of an OpenAI chat or text completion request and convert it to a typed request. No I/O.

Each field is either honored, ignored because it cannot affect the output, or rejected by name.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from dsdproto.sampling.parameters import ParameterError, SamplingParameters
from reference_nodes.http._retention import ttl_of, with_retention
from reference_nodes.http.fields import Fields, checked
from reference_nodes.http.foreign import LABELS, SAME_ANYWAY, meant
from reference_nodes.http.history import read_conversation
from reference_nodes.http.logprobs import read_logprobs
from reference_nodes.http.penalties import PENALTIES, read_parameters
from reference_nodes.http.refusals import ApiError, invalid
from reference_nodes.http.several import MOST
from reference_nodes.http.structured import SHAPES, read_shape
from reference_nodes.http.tools import read_tools
from reference_nodes.text.request import Infill, Message, Request

MAX_STOPS, MAX_STOP_CHARACTERS = 16, 256
MAX_SALT_CHARACTERS = 256
MOST_TOKENS = (1 << 32) - 1
"""The largest ``max_tokens`` that a session contract can carry."""
NO_BOUND = -1
"""The value that many clients use for "no limit"."""
ANY_SEED = -1
"""The seed that means "random" in llama.cpp and Ollama."""
PLAIN_TOKENS = 16
"""Default ``max_tokens`` of a text completion, as in OpenAI's API."""

KNOWN = (
    "model", "messages", "prompt", "max_tokens", "max_completion_tokens", "temperature", "top_p", "top_k", "seed",
    "stop", "stream", "stream_options", "speculative", "commit", "cache_salt", "tools", "tool_choice",
    "parallel_tool_calls", "reasoning_effort", "enable_thinking", "thinking",
    "chat_template_kwargs", "stop_token_ids", "ignore_eos", "n", "best_of", *SHAPES, *PENALTIES, *SAME_ANYWAY,
)  # fmt: skip
"""Fields for which a likely misspelling is rejected rather than ignored."""
MOST_UNKNOWN = 32
"""Maximum number of unknown fields in a request."""
INLINE, APART = ("none", "raw"), ("auto", "deepseek", "parsed")
"""Values of ``reasoning_format`` in llama.cpp and Groq: reasoning inline in the text, or in its own field."""
GIVEN = ("messages", "tools", "documents", "add_generation_prompt")
"""Chat template variables that have their own request fields, so ``chat_template_kwargs`` may not set them."""


def read_chat(document: object, logprobs: bool = False) -> Request:
    """Parse the body of ``/v1/chat/completions``. Raises :class:`ApiError`.

    :param logprobs: whether the caller can return logprobs; if not, requests for them are rejected.
    """
    fields = Fields(document)
    count = read_logprobs(fields, chat=True) if logprobs else None
    messages, prefix = read_conversation(fields)
    longest = fields.take("max_completion_tokens", int)
    tools, calls = read_tools(fields)
    one_call = fields.take("parallel_tool_calls", bool) is False
    variables = _variables(fields)
    truncate = fields.choose("truncation", ("auto", "disabled"), "disabled") == "auto"
    known = fields.left.get("reasoning_format") in (*INLINE, *APART)  # Any other value is reported as ignored.
    inline = known and fields.raw("reasoning_format") in INLINE
    found = replace(_request(fields, messages, "", longest, None, count), thoughts="inline" if inline else "auto")
    if found.ignore_eos and calls.binds:
        raise invalid("ignore_eos", "cannot be combined with a required tool call, which ends the response.")
    return replace(
        found, tools=tools, calls=calls, one_call=one_call, variables=variables, truncate=truncate, prefix=prefix
    )


def read_completion(document: object, logprobs: bool = False) -> Request:
    """Parse the body of ``/v1/completions``, like :func:`read_chat`. Raises :class:`ApiError`."""
    fields = Fields(document)
    count = read_logprobs(fields, chat=False) if logprobs else None
    prompt, suffix = _prompt(fields.raw("prompt")), fields.take("suffix", str)
    if suffix and not isinstance(prompt, str):
        raise invalid("suffix", "needs a `prompt` that is text.", "unsupported_value")
    return replace(_request(fields, (), prompt, None, PLAIN_TOKENS, count), infill=Infill(suffix) if suffix else None)


def _request(
    fields: Fields,
    messages: tuple[Message, ...],
    prompt: str | tuple[int, ...],
    longest: int | None,
    usual: int | None,
    logprobs: int | None,
) -> Request:
    """Parse the fields that both endpoints share.

    :param longest: the value of ``max_completion_tokens``, if given.
    :param usual: the default token limit.
    """
    found = Request(
        model=fields.take("model", str),
        messages=messages,
        prompt=prompt,
        max_tokens=_max_tokens(fields, longest, usual),
        sampling=_sampling(fields),
        seed=_seed(fields),
        stop=_stop(fields.raw("stop")),
        stream=fields.take("stream", bool) or False,
        include_usage=_include_usage(fields.raw("stream_options")),
        drafts=_drafts(fields),
        quorum=fields.choose("commit", ("solo", "quorum"), "solo") == "quorum",
        cache_salt=_salt(fields),
        parameters=read_parameters(fields),
        shape=read_shape(fields),
        stop_tokens=_stop_tokens(fields),
        ignore_eos=fields.take("ignore_eos", bool) or False,
        count=_count(fields),
        logprobs=logprobs,
    )
    if found.quorum and logprobs is not None:
        raise invalid(
            "logprobs", 'cannot be combined with `commit`: "quorum", which replicates tokens but not logprobs.'
        )
    if found.ignore_eos and found.shape is not None:
        raise invalid("ignore_eos", f"cannot be combined with `{found.shape.param}`, which ends the response.")
    for name in ("prompt_cache_retention", "keep_alive"):
        found = with_retention(found, name, fields.raw(name))
    found = with_retention(found, "prompt_cache_options.ttl", ttl_of(fields.raw("prompt_cache_options")))
    # Fields of other servers: LABELS never affect the output, and SAME_ANYWAY lists the no-op values of others.
    for label in LABELS:
        fields.raw(label)
    for name, harmless in SAME_ANYWAY.items():
        _harmless(fields, name, harmless)
    return replace(found, ignored=(*found.ignored, *_unknown(fields)))


def _unknown(fields: Fields) -> tuple[str, ...]:
    """Return the names of unknown fields. Raises :class:`ApiError` for one that may be meant to affect the output."""
    if len(fields.left) > MOST_UNKNOWN:
        raise ApiError(
            400,
            f"The request has {len(fields.left)} unknown fields; at most {MOST_UNKNOWN} are ignored.",
            code="unsupported_parameter",
        )
    for name, value in fields.left.items():
        if name in KNOWN:
            raise invalid(name, "is not valid for this endpoint.", "unsupported_parameter")
        if instead := meant(name, KNOWN):
            raise invalid(name, f"is not a known field; did you mean `{instead}`?", "unsupported_parameter")
        if isinstance(value, int | float) and not isinstance(value, bool):  # probably a sampling parameter
            raise invalid(name, "is not a known field; omit it.", "unsupported_parameter")
    return tuple(fields.left)


def _harmless(fields: Fields, name: str, values: tuple[Any, ...]) -> None:
    """Consume an unsupported field if it has one of the no-op ``values``. Otherwise raise :class:`ApiError`."""
    value = fields.raw(name)
    if value is None or any(value == other and isinstance(value, bool) == isinstance(other, bool) for other in values):
        return
    raise invalid(name, "is not supported; omit it.", "unsupported_parameter")


# ---------------------------------------------------------------- text


def _variables(fields: Fields) -> dict[str, Any]:
    """Return the chat template variables. Templates ignore those that they do not use."""
    found = dict(fields.take("chat_template_kwargs", dict) or {})
    for name in GIVEN:
        if name in found:
            raise invalid(f"chat_template_kwargs.{name}", "cannot be set here.", "unsupported_parameter")
    if (effort := fields.take("reasoning_effort", str)) is not None:
        found.setdefault("reasoning_effort", effort)
    thinks, thinking = fields.take("enable_thinking", bool), fields.raw("thinking")
    if thinks is None and isinstance(thinking, Mapping):
        thinks = {"enabled": True, "disabled": False}.get(str(thinking.get("type")))
    if thinks is None and effort == "none":
        thinks = False
    if thinks is not None:  # templates use one name or the other
        found = {"enable_thinking": thinks, "thinking": thinks, **found}
    return found


def _prompt(value: object) -> str | tuple[int, ...]:
    """Parse a prompt: text or token ids, optionally as the only entry of a list."""
    if isinstance(value, list) and len(value) == 1 and isinstance(value[0], str | list):
        value = value[0]
    if value is None:
        raise invalid("prompt", "is missing.", "missing_required_parameter")
    if not isinstance(value, list):
        return checked(value, str, "prompt")
    if any(isinstance(item, str | list) for item in value):
        raise invalid("prompt", "contains several prompts; send a request for each.", "unsupported_value")
    return _tokens(value, "prompt")


def _stop_tokens(fields: Fields) -> tuple[int, ...]:
    found = _tokens(fields.take("stop_token_ids", list) or [], "stop_token_ids")
    if len(found) > MAX_STOPS:
        raise invalid("stop_token_ids", f"has {len(found)} tokens; at most {MAX_STOPS} are allowed.")
    return found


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


def _max_tokens(fields: Fields, longest: int | None, usual: int | None) -> int | None:
    """Reconcile ``max_tokens`` with ``max_completion_tokens`` (``longest``). ``usual`` is the default."""
    older = fields.take("max_tokens", int)
    if None not in (longest, older) and longest != older:
        raise invalid("max_tokens", f"is {older} and `max_completion_tokens` is {longest}; omit one of them.")
    value, name = (older, "max_tokens") if longest is None else (longest, "max_completion_tokens")
    if value == NO_BOUND:
        return None
    if value is not None and not 1 <= value <= MOST_TOKENS:
        raise invalid(name, f"must be 1 to {MOST_TOKENS}.")
    return usual if value is None else value


def _sampling(fields: Fields) -> SamplingParameters:
    temperature, top_p, top_k = (
        fields.take(*item) for item in (("temperature", float), ("top_p", float), ("top_k", int))
    )
    try:
        return SamplingParameters.from_floats(
            1.0 if temperature is None else temperature,
            0 if top_k in (None, NO_BOUND) else top_k,
            1.0 if top_p is None else top_p,
        )
    except ParameterError as error:
        raise ApiError(
            400, f"{str(error)[0].upper()}{str(error)[1:]}.", param=error.name, code="invalid_value"
        ) from error


def _count(fields: Fields) -> int:
    """Return ``n``, the number of choices. ``best_of`` must equal it, since no choice is discarded."""
    count = fields.take("n", int)
    count = 1 if count is None else count
    if not 1 <= count <= MOST:
        raise invalid("n", f"must be 1 to {MOST}.")
    if fields.take("best_of", int) not in (None, count):
        raise invalid("best_of", "must equal `n`: all choices are returned.", "unsupported_value")
    return count


def _seed(fields: Fields) -> int | None:
    seed = fields.take("seed", int)
    if seed is not None and not -(1 << 63) <= seed < 1 << 64:
        raise invalid("seed", "must fit into 64 bits.")
    return None if seed is None or seed == ANY_SEED else seed % (1 << 64)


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
    options.raw("continuous_usage_stats")
    options.raw("include_obfuscation")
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
