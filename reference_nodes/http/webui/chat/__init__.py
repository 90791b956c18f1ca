"""The web UI's chat backend: renders responses as Markdown while they stream, and keeps them across page reloads.

:class:`ResponseBuffer` buffers one response, :func:`tell` streams that buffer to a browser, and :func:`markdown` is the
endpoint that renders stored chats.

May import ``http.completion`` and what that imports.
"""

from reference_nodes.http.webui.chat.api import chat_routes, markdown, tell
from reference_nodes.http.webui.chat.response_buffer import ResponseBuffer

__all__ = ["ResponseBuffer", "chat_routes", "markdown", "tell"]
