"""Anthropic's Messages API, as used by Claude Code and Anthropic's client libraries."""

from reference_nodes.http.messages.api import Messages as Messages
from reference_nodes.http.messages.counting import Counted as Counted
from reference_nodes.http.messages.counting import Counting as Counting
