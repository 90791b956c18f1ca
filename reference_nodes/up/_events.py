"""The events that the Reconciler takes, and the actions that it returns."""

from __future__ import annotations

from collections.abc import Generator, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

from dsdproto.registry import Role
from dsdproto.wire.messages import HeadReport, Hello, ModelOffer, NodeReport
from reference_nodes.healing import Span
from reference_nodes.network._peer_reports import Peer
from reference_nodes.up.found import Found
from reference_nodes.up.memory import Memory
from reference_nodes.up.part import Part

ALL = (0, 0)
"""All layers. A machine with room for the whole model need not know how many there are."""


@dataclass(frozen=True, slots=True)
class Source:
    """A model as this machine finds it."""

    location: str
    """as ``--model`` takes it"""
    name: str
    """under which it is served"""
    weights: str = ""
    """as in :class:`DesiredModel`"""
    available: bool = True
    """its weights are here or can be downloaded; otherwise only its tokenizer is"""


@dataclass(frozen=True, slots=True)
class Model:
    """A model in this machine's memory."""

    source: Source
    role: Role
    span: Span = ALL
    size: int = 0
    """bytes of the whole model"""
    vocabulary: bytes = b""


# ---------------------------------------------------------------- requests: each is answered by one Done


@dataclass(frozen=True, eq=False)
class Identify:
    """Result: the :class:`Source` at a location."""

    location: str


@dataclass(frozen=True, eq=False)
class Restore:
    """Download and check the models of the saved part."""

    part: Part


@dataclass(frozen=True, eq=False)
class ChoosePart:
    """Measure the machine, and download what it needs. Result: its first part, and the draft models found."""

    default_model: str


@dataclass(frozen=True, eq=False)
class ProbeMemory:
    """Result: the room for the model, its number of layers, whether it is on the disk, and its weights' digest."""

    location: str
    trusted: bool
    """the operator or the disk gave the location; otherwise it is a peer's name for the model, and never a path"""


@dataclass(frozen=True, eq=False)
class MeasureSpeed:
    """Result: seconds of one forward pass, or None if memory is too short to measure now."""

    location: str


@dataclass(frozen=True, eq=False)
class Fetch:
    """Download these layers, unless they are on the disk."""

    location: str
    span: Span


@dataclass(frozen=True, eq=False)
class EstimateSize:
    """Result: the bytes that the model needs, that all models may take, and that are free beside a split model."""

    location: str


@dataclass(frozen=True, eq=False)
class Load:
    """Read a target from the disk, without serving it yet. Result: its :class:`Model`."""

    name: str
    location: str
    span: Span


@dataclass(frozen=True, eq=False)
class ChooseDrafter:
    """Result: where the target's tokenizer is, a draft model, and the others found if there was a search."""

    target: ModelOffer
    location: str | None
    draft_model: str | None
    """None: choose one"""
    download: bool
    holds: Span | None
    remote: bool
    """the target runs on another machine"""


@dataclass(frozen=True, eq=False)
class LoadDrafter:
    """As :class:`Load`."""

    location: str
    target: str


@dataclass(frozen=True, eq=False)
class CompareDrafters:
    """Result: the updated findings, a draft model that should be clearly faster if any, and a line about it."""

    found: Found
    current: str


@dataclass(frozen=True, eq=False)
class Switch:
    """Change models and roles at once, or not at all if an answer would break. Result: whether it happened."""

    drop: tuple[Model, ...] = ()
    add: Model | None = None
    """the one that was loaded last; or the one in ``drop``, to restart it"""
    roles: frozenset[Role] | None = None
    force: bool = False
    """answers may break"""


Request = (
    Identify | Restore | ChoosePart | ProbeMemory | MeasureSpeed | Fetch | EstimateSize | Load | ChooseDrafter
    | LoadDrafter | CompareDrafters | Switch
)  # fmt: skip

# ---------------------------------------------------------------- other actions


@dataclass(frozen=True, slots=True)
class Cancel:
    """Stop working on a request. Its result would be ignored."""

    request: Request


@dataclass(frozen=True, slots=True)
class Discard:
    """Free the model that was loaded last: it is not going to be served."""


@dataclass(frozen=True, slots=True)
class Publish:
    """Send the report to peers, and route sessions to these verifiers, the best first."""

    report: NodeReport
    preferred: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Save:
    memory: Memory


@dataclass(frozen=True, slots=True)
class Say:
    """Tell the operator a line of text, or the machine's new part."""

    news: str | Part


Action = Request | Cancel | Discard | Publish | Save | Say

# ---------------------------------------------------------------- events


@dataclass(frozen=True, slots=True)
class Start:
    """The process has started. Once ``Reconciler.state.prepared`` is set, open the node with its part."""


@dataclass(frozen=True, slots=True)
class Observed:
    """The node and its peers as they are now. The first one also has the models that the node started with."""

    hello: Hello
    peers: tuple[Peer, ...] = ()
    busy: bool = False
    """an answer is running here"""
    active: frozenset[str] = frozenset()
    """targets that were in use since the last observation"""
    wanted: tuple[str, ...] = ()
    head: HeadReport | None = None
    initial: tuple[Model, ...] = ()


@dataclass(frozen=True, slots=True)
class DiskScanned:
    models: Mapping[str, str]
    """locations by name"""


@dataclass(frozen=True, slots=True)
class ModelRequested:
    """The operator wants another model for the cluster."""

    source: Source


@dataclass(frozen=True, slots=True)
class Done:
    request: Request
    result: Any = None
    error: Exception | None = None


@dataclass(frozen=True, slots=True)
class Tick:
    """``Reconciler.deadline`` has passed."""


Event = Start | Observed | DiskScanned | ModelRequested | Done | Tick

T = TypeVar("T")
Steps = Generator[Request | None, Any, T]
"""A job yields a request and resumes with its result or error. After yielding None, it resumes at the next event."""
