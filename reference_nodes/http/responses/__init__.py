"""OpenAI's Responses API, as used by Codex and newer clients.

Recent responses stay in memory, so that a request can refer to them instead of repeating the conversation.
"""

from reference_nodes.http.responses._endpoint import ResponsesEndpoint as ResponsesEndpoint
from reference_nodes.http.responses.api import Responses as Responses
