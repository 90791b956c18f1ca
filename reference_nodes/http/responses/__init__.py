"""OpenAI's Responses API, as used by Codex and newer clients.

Nothing is stored: each request must contain the whole conversation.
"""

from reference_nodes.http.responses.api import Responses as Responses
