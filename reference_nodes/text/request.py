"""What is asked for, in whatever way it was said."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from dsdproto.sampling.parameters import SamplingParameters
from dsdproto.wire.parameters import Parameters
from reference_nodes.client import LEADER_WAIT, PATIENCE
from reference_nodes.text.calls import Wanted
from reference_nodes.text.shapes import Shape

DRAFTERS = 8
FOLLOWERS = 1

Message = Mapping[str, Any]
"""``role`` and ``content``, and what templates may know besides."""
Tool = Mapping[str, Any]
"""A function that the model may want called, as chat templates take it."""


@dataclass(frozen=True, slots=True)
class Infill:
    """What a model gets beside the prompt, when it is to fill in the middle."""

    suffix: str
    """stands behind the answer"""
    files: tuple[tuple[str, str], ...] = ()
    """others that may help, each with its name and its text"""


@dataclass(frozen=True, slots=True)
class Request:
    """One answer that is asked for."""

    model: str | None
    """None: the only one"""
    messages: tuple[Message, ...]
    """of a chat: ``role`` and ``content`` each; empty: a plain completion"""
    prompt: str | tuple[int, ...]
    """of a plain completion: text, or ids"""
    max_tokens: int | None
    """None: as many as the context holds"""
    sampling: SamplingParameters
    seed: int | None
    """u64; None: another one each time"""
    stop: tuple[str, ...]
    stream: bool
    include_usage: bool
    """a last chunk with the usage, in a stream"""
    drafts: bool
    """False: the target alone"""
    quorum: bool | Literal["auto"]
    """the answer goes on when a machine dies; auto: where three voters are connected, and no receipt or logprobs are
    asked for"""
    tools: tuple[Tool, ...] = ()
    """that the model may want called"""
    parameters: Parameters | None = None
    """a grammar, logit bias, penalties"""
    cache_salt: str | None = None
    """requests share computed text with those of the same salt alone; None: with those without any"""
    one_call: bool = False
    """of all that the model wants, only the first"""
    variables: Mapping[str, Any] = field(default_factory=dict)
    """that the chat template may know, such as ``enable_thinking``"""
    shape: Shape | None = None
    """what the answer has to look like"""
    calls: Wanted = field(default_factory=Wanted)
    """whether it has to call a tool, and in which way"""
    stop_tokens: tuple[int, ...] = ()
    """that end the answer besides the model's own"""
    ignore_eos: bool = False
    """the model's own do not end it"""
    count: int = 1
    """answers, each with a seed of its own"""
    logprobs: int | None = None
    """how likely was each token, and so many of the likeliest in its place? None: nobody asks"""
    receipt: bool = False
    """have it signed"""
    ignored: tuple[str, ...] = ()
    """fields that are not known here, and were left out"""
    truncate: bool = False
    """a conversation that the context does not hold loses its oldest turns; else it is refused"""
    thoughts: Literal["auto", "inline", "apart", "begun"] = "auto"
    """auto: those of a chat come apart from its text; inline: a chat's go back into the text on their way to the
    client; apart: those of a plain completion come apart too; begun: and its prompt ends within one"""
    infill: Infill | None = None
    """of a plain completion: the answer is what belongs between the prompt and a suffix"""
    drafters: int = DRAFTERS
    """most that draft for it, if ``drafts``"""
    followers: int = FOLLOWERS
    """verifiers that may read along, so that it goes on at once when its own is lost; 0: no other one gets the text"""
    wait: float = LEADER_WAIT
    """seconds for a leader to be there"""
    patience: float = PATIENCE
    """seconds without a new token after which an interrupted answer of a quorum fails"""
    guest: bytes | None = None
    """node id of the guest who asks; it may draft for the answer"""
    whole_calls: bool = False
    """the API sends each tool call in one piece, also in a stream"""
