"""The request parser of each API."""

from typing import Any

from anthropic.types.beta.message_create_params import MessageCreateParamsBase
from ollama._types import ChatRequest, GenerateRequest
from openai.types.chat.completion_create_params import CompletionCreateParamsBase as ChatParams
from openai.types.completion_create_params import CompletionCreateParamsBase
from openai.types.responses.response_create_params import ResponseCreateParamsBase

from reference_nodes.http.apis.anthropic import Messages
from reference_nodes.http.apis.infill import Completion, Infilling
from reference_nodes.http.apis.ollama import Ollama, OllamaPrompt
from reference_nodes.http.apis.openai_responses import Responses
from reference_nodes.http.app import CHAT, COMPLETION
from reference_nodes.text.request import Request
from tests.http.bodies import USER

APIS: dict[str, tuple[Any, dict[str, Any], Any]] = {
    "chat": (CHAT, {"messages": [USER]}, ChatParams),
    "completions": (COMPLETION, {"prompt": "a"}, CompletionCreateParamsBase),
    "responses": (Responses, {"input": "a"}, ResponseCreateParamsBase),
    "messages": (Messages, {"messages": [USER]}, MessageCreateParamsBase),
    "ollama": (Ollama, {"messages": [USER]}, ChatRequest),
    "generate": (OllamaPrompt, {"prompt": "a"}, GenerateRequest),
    "native": (Completion, {"prompt": "a"}, None),
    "infill": (Infilling, {"prompt": "a"}, None),
}
"""Each API's adapter, its smallest body, and the official client's request type."""


def parse_request(api: str, **fields: Any) -> Request:
    adapter, base, _ = APIS[api]
    return adapter().read(base | fields)
