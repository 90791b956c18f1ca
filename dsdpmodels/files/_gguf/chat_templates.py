"""Chat templates for Ollama's files that have none, because Ollama formats their prompts in Go.

They cover text, system messages and the reasoning controls. They have no tool format.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_SPLIT = r"""
{%- set has_system = messages[0].role == 'system' -%}
{%- set system = messages[0].content if has_system else '' -%}
{%- set turns = messages[1:] if has_system else messages -%}
{%- for turn in turns if turn.role not in ('user', 'assistant') -%}
    {{- raise_exception('Only user and assistant messages can follow the first message') -}}
{%- endfor -%}
"""
_GEMMA3 = r"""
{{- bos_token -}}
{%- for turn in turns -%}
    {{- '<start_of_turn>user\n' if turn.role == 'user' else '<start_of_turn>model\n' -}}
    {{- system + '\n\n' if has_system and loop.first -}}
    {{- turn.content | trim + '<end_of_turn>\n' -}}
{%- endfor -%}
{{- '<start_of_turn>model\n' if add_generation_prompt -}}
"""
_GEMMA4 = r"""
{{- bos_token -}}
{%- if has_system or enable_thinking -%}
    {{- '<|turn>system\n' + ('<|think|>\n' if enable_thinking else '') + system | trim + '<turn|>\n' -}}
{%- endif -%}
{%- for turn in turns -%}
    {{- '<|turn>user\n' if turn.role == 'user' else '<|turn>model\n' -}}
    {{- '<|channel>thought\n' + turn.reasoning_content + '\n<channel|>' if loop.last and turn.reasoning_content -}}
    {{- turn.content | trim + '<turn|>\n' -}}
{%- endfor -%}
{{- '<|turn>model\n' if add_generation_prompt -}}
"""
_GEMMA4_EMPTY_REASONING = r"{{- '<|channel>thought\n<channel|>' if add_generation_prompt and not enable_thinking -}}"
_QWEN35 = r"""
{%- for turn in messages -%}
    {{- '<|im_start|>' + turn.role + '\n' -}}
    {{- '<think>\n' + turn.reasoning_content + '\n</think>\n\n' if loop.last and turn.reasoning_content -}}
    {{- turn.content | trim + '<|im_end|>\n' -}}
{%- endfor -%}
{%- if add_generation_prompt -%}
    {{- '<|im_start|>assistant\n<think>\n' + ('\n</think>\n\n' if enable_thinking is false else '') -}}
{%- endif -%}
"""
_LFM2 = r"""
{{- bos_token -}}
{%- for turn in messages -%}
    {{- '<|im_start|>' + turn.role + '\n' + turn.content + '<|im_end|>\n' -}}
{%- endfor -%}
{{- '<|im_start|>assistant\n' if add_generation_prompt -}}
"""
_MISTRAL3 = r"""
{{- bos_token -}}
{{- '[SYSTEM_PROMPT]' + system + '[/SYSTEM_PROMPT]' if has_system -}}
{%- for turn in turns -%}
    {{- '[INST]' + turn.content + '[/INST]' if turn.role == 'user' else turn.content + eos_token -}}
{%- endfor -%}
"""
_HARMONY = r"""
{{- '<|start|>system<|message|>You are ChatGPT, a large language model trained by OpenAI.\n' -}}
{{- 'Knowledge cutoff: 2024-06\nCurrent date: ' + strftime_now('%Y-%m-%d') -}}
{{- '\n\nReasoning: ' + (reasoning_effort or 'medium') -}}
{{- '\n\n# Valid channels: analysis, commentary, final. Channel must be included for every message.<|end|>' -}}
{{- '<|start|>developer<|message|># Instructions\n\n' + system + '\n\n<|end|>' if has_system -}}
{%- for turn in turns -%}
    {%- if loop.last and turn.reasoning_content -%}
        {{- '<|start|>assistant<|channel|>analysis<|message|>' + turn.reasoning_content + '<|end|>' -}}
    {%- endif -%}
    {{- '<|start|>user' if turn.role == 'user' else '<|start|>assistant<|channel|>final' -}}
    {{- '<|message|>' + turn.content + '<|end|>' -}}
{%- endfor -%}
{{- '<|start|>assistant' if add_generation_prompt -}}
"""
_TEMPLATES = {
    "gemma3": ("<start_of_turn>", _GEMMA3),
    "gemma4": ("<|turn>", _GEMMA4),
    "gpt-oss": ("<|channel|>", _HARMONY),
    "lfm2": ("<|im_start|>", _LFM2),
    "lfm2moe": ("<|im_start|>", _LFM2),
    "mistral3": ("[SYSTEM_PROMPT]", _MISTRAL3),
    "qwen35": ("<|im_start|>", _QWEN35),
    "qwen35moe": ("<|im_start|>", _QWEN35),
}
"""By architecture: a token that the vocabulary must have, and the template."""


def family_template(fields: Mapping[str, Any]) -> str:
    """Return the Jinja template for the family of a file with these keys, or "" if there is none."""
    architecture = str(fields["general.architecture"])
    marker, template = _TEMPLATES.get(architecture, ("", ""))
    if not template or marker not in fields.get("tokenizer.ggml.tokens", ()):
        return ""
    if architecture == "gemma4" and not fields.get("gemma4.embedding_length_per_layer_input"):
        template += _GEMMA4_EMPTY_REASONING  # All sizes but E2B and E4B expect it.
    return _SPLIT + template
