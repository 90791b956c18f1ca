"""OpenAI's Responses API, as used by Codex and newer clients.

Recent responses stay in memory, so that a request can refer to them instead of repeating the conversation.

May import ``http.completion`` and what that imports.
"""

from reference_nodes.http.apis.openai_responses.api import Responses as Responses
from reference_nodes.http.apis.openai_responses.endpoint import ResponsesEndpoint as ResponsesEndpoint
