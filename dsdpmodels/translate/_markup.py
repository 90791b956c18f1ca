"""Map the turn markup of the target's chat template to that of the draft model's.

A drafter receives token ids, not messages. So both templates render the same sample conversations, and the text between
the messages is paired up.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from dsdpmodels.base import UnsupportedModel

from ._vocabulary import Vocabulary

_CONTENT = "DSDPSAMPLE"
_ROLES = ("system", "user", "assistant", "user")
_ROLE_HEADER = re.compile(r"\w*\n*")
_EXAMPLE_QUESTION = "Help me with this problem."
_EXAMPLE_REASONING = (
    "<think>\nOkay, so I need to figure out what the user is asking for. Let me start by recalling what I know. "
    "Hmm, I remember that there are a few key points, right? First, I should break this down step by step. "
    "Let me think about how to approach this. Wait, maybe I should check that again. But I also need to make sure "
    "that it's clear. So, putting it all together, that makes sense.\n</think>"
)
"""A turn that shows the style of reasoning to a draft model that was not trained on it."""


class Rule(NamedTuple):
    """Target tokens, and the draft tokens that replace them."""

    pattern: tuple[int, ...]
    replacement: tuple[int, ...]


class Markup:
    """The rules for a pair of models. There are none unless both have a chat template."""

    def __init__(self, target: Vocabulary, draft: Vocabulary) -> None:
        self._target = target
        self._draft = draft
        self._openings: dict[int, list[Rule]] = {}
        self._separators: dict[int, list[Rule]] = {}
        needs_example = b"<think>" in target.ids and b"<think>" not in draft.ids
        for roles in (_ROLES[1:], _ROLES):
            for thinking in (None, True, False):
                own = _render(draft, roles, thinking)
                if own and needs_example and thinking is not False and "system" not in roles:
                    own[0] += _EXAMPLE_QUESTION + own[1] + _EXAMPLE_REASONING + own[2]
                for index, (pattern, replacement) in enumerate(zip(_render(target, roles, thinking), own)):
                    self._add(pattern, replacement, opens=index == 0)
        self.end_of_turn = _end_of_turn(target)
        """the token with which the target ends a response, or None"""

    def match(self, tokens: tuple[int, ...], position: int) -> Rule | None:
        """Return the longest rule that matches the target's ``tokens`` at ``position``."""
        rules = self._separators if position else self._openings
        for rule in rules.get(tokens[position], ()):
            if tokens[position : position + len(rule.pattern)] == rule.pattern:
                return rule
        return None

    def _add(self, pattern: str, replacement: str, opens: bool) -> None:
        text = self._target.text
        # A trailing space becomes part of the message's first token.
        tokens = text.encode(pattern.rstrip(" "), begin=False)
        own = self._draft.encode(replacement.rstrip(" ").encode())
        controls = [index for index, token in enumerate(tokens) if token in text.specials]
        if not controls or not own:
            return  # Plain text could also occur inside a message.
        patterns = [tokens[0 if opens else controls[0] :]]
        if opens:
            # What follows the role may change between requests, like a date.
            end = controls[-1] + 1
            while end < len(tokens) and _ROLE_HEADER.fullmatch(text.whole(tokens[controls[-1] + 1 : end + 1])):
                end += 1
            patterns.append(tokens[:end])
        rules = (self._openings if opens else self._separators).setdefault(patterns[0][0], [])
        for each in map(tuple, patterns):
            if all(rule.pattern != each for rule in rules):
                rules.append(Rule(each, own))
        rules.sort(key=lambda rule: -len(rule.pattern))


def _render(vocabulary: Vocabulary, roles: Sequence[str], thinking: bool | None) -> list[str]:
    """Return the text before each message and after the last, or nothing if the model cannot render them."""
    text = vocabulary.text
    messages = [{"role": role, "content": _CONTENT} for role in roles]
    variables = {} if thinking is None else {"enable_thinking": thinking}
    with suppress(UnsupportedModel):
        parts = text.whole(text.encode_chat(messages, variables=variables)).split(_CONTENT)
        if text.chats and len(parts) == len(roles) + 1:
            return parts
    return []


def _end_of_turn(vocabulary: Vocabulary) -> int | None:
    text = vocabulary.text
    after_response = "".join(_render(vocabulary, _ROLES[1:], None)[2:3])
    tokens = (*text.encode(after_response, begin=False), *text.eos_ids)
    return next((token for token in tokens if token in text.eos_ids and token < len(vocabulary.spellings)), None)
