"""The settings that point each coding agent at a node, without changing its configuration files. No I/O."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

TIMEOUT_MS = 24 * 3600 * 1000
"""For a whole response. On a CPU, an agent's first prompt alone can take half an hour."""
MAX_OUTPUT_TOKENS = 32000
CLAUDE_MODEL_VARIABLES = (
    "ANTHROPIC_MODEL", "ANTHROPIC_DEFAULT_OPUS_MODEL", "ANTHROPIC_DEFAULT_SONNET_MODEL",
    "ANTHROPIC_DEFAULT_HAIKU_MODEL", "CLAUDE_CODE_SUBAGENT_MODEL",
)  # fmt: skip
CLAUDE_PROVIDERS = ("BEDROCK", "VERTEX", "FOUNDRY", "MANTLE", "ANTHROPIC_AWS", "ANTHROPIC_GOOGLE_CLOUD")


@dataclass(frozen=True, slots=True)
class Connection:
    """A node and one of its models."""

    address: str
    """``http://HOST:PORT``"""
    api_key: str = field(repr=False)
    model: str
    context_tokens: int
    reads_images: bool
    directory: Path
    """For settings that an agent only reads from a file."""

    @property
    def api(self) -> str:
        return f"{self.address}/v1"

    def output_tokens(self, share: float) -> int:
        """Return a response limit. Agents reserve it in the context, and so compact earlier."""
        return min(int(self.context_tokens * share), MAX_OUTPUT_TOKENS)


@dataclass(frozen=True, slots=True)
class Launch:
    """How to start an agent. Only ``environment`` may have the API key, since other users can see command lines."""

    environment: Mapping[str, str]
    arguments: tuple[str, ...] = ()
    files: Mapping[Path, str] = field(default_factory=dict)


def _claude(node: Connection) -> Launch:
    routing = {"ANTHROPIC_BASE_URL": node.address, **dict.fromkeys(CLAUDE_MODEL_VARIABLES, node.model)}
    environment = {
        **routing,
        "ANTHROPIC_AUTH_TOKEN": node.api_key,
        "ANTHROPIC_API_KEY": "",
        "CLAUDE_CODE_MAX_CONTEXT_TOKENS": str(node.context_tokens),
        # With a larger share of 32,768 tokens, it compacts after every tool call.
        "CLAUDE_CODE_MAX_OUTPUT_TOKENS": str(node.output_tokens(1 / 8)),
        "API_TIMEOUT_MS": str(TIMEOUT_MS),
    }
    # The user's settings.json overrides the environment, and could send the chat to another provider.
    settings = {"env": routing | {f"CLAUDE_CODE_USE_{name}": "0" for name in CLAUDE_PROVIDERS}}
    return Launch(environment, ("--settings", json.dumps(settings), f"--model={node.model}"))


def _codex(node: Connection) -> Launch:
    provider = {"name": "DSDP", "base_url": node.api, "wire_api": "responses", "env_key": "DSDP_API_KEY"}
    settings = {
        "model": node.model,
        "model_provider": "dsdp",
        "model_context_window": node.context_tokens,
        **{f"model_providers.dsdp.{name}": value for name, value in provider.items()},
    }
    arguments = (f"--config={name}={json.dumps(value, ensure_ascii=False)}" for name, value in settings.items())
    return Launch({"DSDP_API_KEY": node.api_key}, tuple(arguments))


def _opencode(node: Connection) -> Launch:
    model = {
        "limit": {"context": node.context_tokens, "output": node.output_tokens(1 / 4)},
        "modalities": {"input": ["text", "image"] if node.reads_images else ["text"], "output": ["text"]},
    }
    provider = {
        "npm": "@ai-sdk/openai-compatible",
        "options": {"baseURL": node.api, "apiKey": node.api_key, "timeout": TIMEOUT_MS},
        "models": {node.model: model},
    }
    name = f"dsdp/{node.model}"
    config = {"model": name, "small_model": name, "provider": {"dsdp": provider}}
    return Launch({"OPENCODE_CONFIG_CONTENT": json.dumps(config)})


def _qwen(node: Connection) -> Launch:
    path = node.directory / f"qwen-{node.context_tokens}.json"
    defaults = {"model": {"generationConfig": {"contextWindowSize": node.context_tokens}}}
    environment = {
        "OPENAI_API_KEY": node.api_key,
        "QWEN_CODE_SYSTEM_DEFAULTS_PATH": str(path),
        "QWEN_CODE_MAX_OUTPUT_TOKENS": str(node.output_tokens(1 / 8)),
        "QWEN_CODE_API_TIMEOUT_MS": str(TIMEOUT_MS),
        "QWEN_STREAM_MAX_LIFETIME_MS": str(TIMEOUT_MS),  # Keep-alives do not extend the default of 15 minutes.
    }
    arguments = ("--auth-type=openai", f"--openai-base-url={node.api}", f"--model={node.model}")
    return Launch(environment, arguments, {path: json.dumps(defaults)})


class Agent(NamedTuple):
    title: str
    npm_package: str
    configure: Callable[[Connection], Launch]


AGENTS = {
    "claude": Agent("Claude Code", "@anthropic-ai/claude-code", _claude),
    "codex": Agent("Codex", "@openai/codex", _codex),
    "opencode": Agent("OpenCode", "opencode-ai", _opencode),
    "qwen": Agent("Qwen Code", "@qwen-code/qwen-code", _qwen),
}
"""By the name of the executable."""
