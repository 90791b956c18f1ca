"""The error for a request that is rejected before it reaches the cluster."""

from __future__ import annotations

from dsdproto.errors import DsdpError

TOO_LONG = "context_length_exceeded"
"""The code for a prompt that does not fit the context."""


class RequestError(DsdpError):
    """A request that cannot be sent to the cluster.

    :param text: a sentence: what was wrong, where, what to do.
    :param code: a short stable name, for programs.
    :param param: the invalid request field, such as ``messages``, ``prompt`` or ``model``.
    :param retry: seconds to wait before retrying, if known.
    """

    def __init__(
        self, text: str, *, code: str | None = None, param: str | None = None, retry: float | None = None
    ) -> None:
        super().__init__(text)
        self.text, self.code, self.param, self.retry = text, code, param, retry
