"""Anthropic's Messages, as Claude Code and its client libraries speak them."""

from reference_nodes.http.messages.api import Messages as Messages
from reference_nodes.http.messages.counting import Counted as Counted
from reference_nodes.http.messages.counting import Counting as Counting
