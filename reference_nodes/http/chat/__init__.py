"""The web UI's chat backend: renders responses as Markdown while they stream, and keeps them across page reloads.

:class:`ResponseBuffer` buffers one response, :func:`tell` streams that buffer to a browser, and :func:`markdown` is the
endpoint that renders stored chats.
"""

from reference_nodes.http.chat._response_buffer import ResponseBuffer
from reference_nodes.http.chat.api import chat_routes, markdown, tell

__all__ = ["ResponseBuffer", "chat_routes", "markdown", "tell"]
