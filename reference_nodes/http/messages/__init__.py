"""Anthropic's Messages API, as used by Claude Code and Anthropic's client libraries."""

from reference_nodes.http.messages._count_tokens import CountTokensApi as CountTokensApi
from reference_nodes.http.messages._count_tokens import CountTokensEndpoint as CountTokensEndpoint
from reference_nodes.http.messages.api import Messages as Messages
