"""The web UI's chat backend: renders responses as Markdown while they stream, and keeps them across page reloads."""

from reference_nodes.http.chat.api import chat_routes, markdown, tell
from reference_nodes.http.chat.heard import Heard

__all__ = ["Heard", "chat_routes", "markdown", "tell"]
