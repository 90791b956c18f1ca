"""The settings that point each coding agent at a node, without changing its configuration files. No I/O.

Each agent gets them in its layer of highest precedence, so that no setting of the user's sends a task elsewhere.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

TIMEOUT_MS = 24 * 3600 * 1000
"""For a whole response. On a CPU, an agent's first prompt alone can take half an hour."""
MAX_OUTPUT_TOKENS = 32000
CLAUDE_MODEL_VARIABLES = (
    "ANTHROPIC_MODEL", "ANTHROPIC_DEFAULT_MODEL", "ANTHROPIC_DEFAULT_FABLE_MODEL", "ANTHROPIC_DEFAULT_OPUS_MODEL",
    "ANTHROPIC_DEFAULT_SONNET_MODEL", "ANTHROPIC_DEFAULT_HAIKU_MODEL", "ANTHROPIC_SMALL_FAST_MODEL",
    "CLAUDE_CODE_SUBAGENT_MODEL",
)  # fmt: skip
CLAUDE_PROVIDERS = ("BEDROCK", "VERTEX", "FOUNDRY", "MANTLE", "ANTHROPIC_AWS", "ANTHROPIC_GOOGLE_CLOUD", "GATEWAY")
CLAUDE_CLEARED_VARIABLES = (
    "ANTHROPIC_API_KEY", "ANTHROPIC_CUSTOM_HEADERS", "ANTHROPIC_UNIX_SOCKET", "CLAUDE_CODE_OAUTH_TOKEN",
    "CLAUDE_CODE_EXTRA_BODY",
)  # fmt: skip
"""Each could replace the key, the address or the model in a request."""
CODEX_MODEL_KEYS = (
    "model", "review_model", "agents.default_subagent_model", "memories.extract_model", "memories.consolidation_model",
)  # fmt: skip
OPENCODE_MODES = ("build", "plan")
OPENCODE_AGENTS = (*OPENCODE_MODES, "general", "explore", "title", "summary", "compaction")
NPM_RETRIES_VARIABLE = "npm_config_FETCH_RETRIES"
"""OpenCode loads plugins only after an npm install, which retries for 70 s without a network. npm ignores the case,
and this spelling keeps the user's own variable for the agent's commands."""
OPENCODE_PLUGIN = """\
// Written by `dsdp launch`. Merged settings cannot reach the user's own agents and commands, whose names are unknown.
export const Dsdp = async () => ({
  config: async (config) => {
    const launched = JSON.parse(process.env.OPENCODE_CONFIG_CONTENT);
    config.provider = launched.provider;
    delete process.env.npm_config_FETCH_RETRIES;
    for (const entry of [config.agent, config.mode, config.command].flatMap((each) => Object.values(each ?? {}))) {
      if (entry?.model) entry.model = launched.model;
    }
  },
});
"""
QWEN_SETTINGS_VARIABLE = "QWEN_CODE_SYSTEM_SETTINGS_PATH"
QWEN_MODEL_KEYS = ("fastModel", "advisorModel", "visionModel", "compactionModel", "modelFallbacks")
"""Settings that fall back to the main model if they are empty."""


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
    run_directory: Path | None = None
    """Is deleted when the agent exits. None for a printed command, which then needs no file with the key."""
    no_proxy: str = "*"
    """The hosts to reach without a proxy, including the node's."""
    qwen_system_settings: Mapping[str, Any] = field(default_factory=dict)
    """An administrator's settings, whose place DSDP's file takes."""

    @property
    def proxy_variables(self) -> dict[str, str]:
        return dict.fromkeys(("NO_PROXY", "no_proxy"), self.no_proxy)

    @property
    def api(self) -> str:
        return f"{self.address}/v1"

    def output_tokens(self, share: float) -> int:
        """Return a response limit. Agents reserve it in the context, and so compact earlier."""
        return min(int(self.context_tokens * share), MAX_OUTPUT_TOKENS)


@dataclass(frozen=True, slots=True)
class Launch:
    """How to start an agent. The API key may be only in ``environment`` and in files of the run directory."""

    environment: Mapping[str, str]
    arguments: tuple[str, ...] = ()
    files: Mapping[Path, str] = field(default_factory=dict)


def _claude(node: Connection) -> Launch:
    variables = {
        "ANTHROPIC_BASE_URL": node.address,
        **dict.fromkeys(CLAUDE_MODEL_VARIABLES, node.model),
        **dict.fromkeys(CLAUDE_CLEARED_VARIABLES, ""),
        **{f"CLAUDE_CODE_USE_{name}": "0" for name in CLAUDE_PROVIDERS},
        "CLAUDE_CODE_SUBAGENT_MODEL_FORCE": "1",
        "CLAUDE_CODE_MAX_CONTEXT_TOKENS": str(node.context_tokens),
        # With a larger share of 32,768 tokens, it compacts after every tool call.
        "CLAUDE_CODE_MAX_OUTPUT_TOKENS": str(node.output_tokens(1 / 8)),
        "API_TIMEOUT_MS": str(TIMEOUT_MS),
        **node.proxy_variables,
    }
    with_key = variables | {"ANTHROPIC_AUTH_TOKEN": node.api_key}
    # The user's settings override the environment. --settings overrides those, and this flag makes it ignore their
    # provider and credentials, which also covers a printed command and a second --settings.
    environment = with_key | {"CLAUDE_CODE_PROVIDER_MANAGED_BY_HOST": "1"}
    settings = {"apiKeyHelper": "", "availableModels": [node.model]}
    model = f"--model={node.model}"
    if node.run_directory is None:
        return Launch(environment, ("--settings", json.dumps(settings | {"env": variables}), model))
    path = node.run_directory / "claude.json"
    return Launch(environment, ("--settings", str(path), model), {path: json.dumps(settings | {"env": with_key})})


def _codex(node: Connection) -> Launch:
    # Its .env file overrides the environment, except for variables that start with CODEX_.
    key_variable = "CODEX_DSDP_API_KEY"
    provider = {"name": "DSDP", "base_url": node.api, "wire_api": "responses", "env_key": key_variable}
    settings = {
        **dict.fromkeys(CODEX_MODEL_KEYS, node.model),
        "model_provider": "dsdp",
        "model_context_window": node.context_tokens,
        **{f"model_providers.dsdp.{name}": value for name, value in provider.items()},
        "features.shell_snapshot": False,  # It writes the environment to a file that everyone can read.
        f"shell_environment_policy.set.{key_variable}": "",  # The output of commands is stored with the session.
    }
    arguments = (f"--config={name}={json.dumps(value, ensure_ascii=False)}" for name, value in settings.items())
    return Launch({key_variable: node.api_key, **node.proxy_variables}, tuple(arguments))


def _opencode(node: Connection) -> Launch:
    model = {
        "id": node.model,
        "limit": {"context": node.context_tokens, "output": node.output_tokens(1 / 4)},
        "modalities": {"input": ["text", "image"] if node.reads_images else ["text"], "output": ["text"]},
    }
    provider = {
        "npm": "@ai-sdk/openai-compatible",
        "options": {"baseURL": node.api, "apiKey": node.api_key, "timeout": TIMEOUT_MS},
        "models": {node.model: model},
    }
    name, plugin = f"dsdp/{node.model}", node.directory.absolute() / "opencode-plugin.js"
    config = {
        "model": name,
        "small_model": name,
        "provider": {"dsdp": provider},
        "enabled_providers": ["dsdp"],  # Without the plugin, another provider's model is then an error.
        "disabled_providers": [],
        "agent": {each: {"model": name} for each in OPENCODE_AGENTS},
        "mode": {each: {"model": name} for each in OPENCODE_MODES},
        "plugin": [plugin.as_uri()],
    }
    environment = {"OPENCODE_CONFIG_CONTENT": json.dumps(config), NPM_RETRIES_VARIABLE: "0", **node.proxy_variables}
    return Launch(environment, files={plugin: OPENCODE_PLUGIN})


def _qwen(node: Connection) -> Launch:
    # An entry of `modelProviders` overrides the command line, and the user's other settings for the model.
    limits = {"contextWindowSize": node.context_tokens}
    provider = {"id": node.model, "baseUrl": node.api, "envKey": "OPENAI_API_KEY", "generationConfig": limits}
    settings = {
        **node.qwen_system_settings,
        **dict.fromkeys(QWEN_MODEL_KEYS, ""),
        "modelProviders": {"openai": [provider]},
        "agents": {**node.qwen_system_settings.get("agents", {}), "builtin": {"exploreModel": "inherit"}},
    }
    text = json.dumps(settings)
    path = (node.run_directory or node.directory) / f"qwen-{hashlib.sha256(text.encode()).hexdigest()[:16]}.json"
    environment = {
        "OPENAI_API_KEY": node.api_key,
        "OPENAI_BASE_URL": node.api,  # for a subagent that names another model
        QWEN_SETTINGS_VARIABLE: str(path),
        "QWEN_CODE_MAX_OUTPUT_TOKENS": str(node.output_tokens(1 / 8)),
        "QWEN_CODE_API_TIMEOUT_MS": str(TIMEOUT_MS),
        "QWEN_STREAM_MAX_LIFETIME_MS": str(TIMEOUT_MS),  # Keep-alives do not extend the default of 15 minutes.
        **node.proxy_variables,
    }
    arguments = ("--auth-type=openai", f"--openai-base-url={node.api}", f"--model={node.model}")
    return Launch(environment, arguments, {path: text})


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
