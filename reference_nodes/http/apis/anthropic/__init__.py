"""Anthropic's Messages API, as used by Claude Code and Anthropic's client libraries.

May import ``http.completion`` and what that imports.
"""

from reference_nodes.http.apis.anthropic.api import Messages as Messages
from reference_nodes.http.apis.anthropic.count_tokens import CountTokensApi as CountTokensApi
from reference_nodes.http.apis.anthropic.count_tokens import CountTokensEndpoint as CountTokensEndpoint
