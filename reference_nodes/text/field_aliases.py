"""Other servers' and libraries' names for request fields, where the meaning is the same."""

NUMERIC_ALIASES = {
    "maxTokens": "max_tokens", "maxOutputTokens": "max_tokens", "numPredict": "max_tokens", "topP": "top_p",
    "topK": "top_k", "minP": "min_p", "frequencyPenalty": "frequency_penalty", "presencePenalty": "presence_penalty",
    "repeatPenalty": "repeat_penalty", "random_seed": "seed", "min_new_tokens": "min_tokens",
    "n_cmpl": "n",
}  # fmt: skip
"""These count only with a number. With any other value, they are unknown fields."""
FIELD_ALIASES = {
    "n_predict": "max_tokens", "num_predict": "max_tokens", "max_new_tokens": "max_tokens",
    "max_output_tokens": "max_tokens", "max_completion_tokens": "max_tokens", "stop_sequences": "stop",
    "stopping_strings": "stop", "temp": "temperature", "sampler_seed": "seed", "ban_eos_token": "ignore_eos",
    "extra_key": "cache_salt",
}  # fmt: skip


def standard_name(name: str, value: object) -> str:
    """Return the field that ``name`` sets. An alias with an empty value sets none, and is returned as it is."""
    if value is False or value in (None, "", [], {}):
        return name
    if type(value) in (int, float):
        name = NUMERIC_ALIASES.get(name, name)
    return FIELD_ALIASES.get(name, name)
