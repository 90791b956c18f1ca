"""The input of ``dsdp sim plan``: machines, links, models and a goal, in the syntax of scenario files."""

from __future__ import annotations

import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from dsdplab.simulator.plan.loader import FILES
from dsdplab.simulator.plan.parts import Acceptance, Affine, Catalog, Device, Link, Table, Workload
from dsdplab.simulator.plan.schema import Amount, Number, Period, ScenarioError, nearest, read
from dsdpmodels.files._text import TextError, read_text

EXAMPLES_DIR = Path(__file__).parent / "machines"
MAX_TARGETS = 4
"""Maximum number of machine groups that may hold the target, since every subset is tried."""


@dataclass(frozen=True, slots=True)
class Machine:
    """A group of identical machines."""

    name: str
    memory: Amount
    """GB free for models on each machine."""
    count: Number = 1
    target: str = ""
    """The device that models the whole target's speed on this machine. Empty if it cannot run the target."""
    drafter: str = ""
    """The device that models the draft model's speed on this machine. Empty if it cannot draft."""
    asks: bool = False
    """Whether users send requests from this machine."""


@dataclass(frozen=True, slots=True)
class Model:
    """The target."""

    name: str
    """The value for ``dsdp up --model``."""
    memory: Amount
    """GB needed, including the KV cache for a few conversations."""
    layers: Number
    draft_model: str = ""
    """The value for ``dsdp up --draft-model``. If empty, ``dsdp up`` chooses one by measuring."""
    hidden_size: Number = 4096
    """The width of the rows that the machines of a split model send each other."""


@dataclass(frozen=True, slots=True)
class DeploymentSpec:
    """The available machines, the workload and the goal."""

    model: Model
    machine: tuple[Machine, ...]
    link: tuple[Link, ...]
    device: dict[str, Device]
    workload: Workload
    acceptance: dict[str, Acceptance]
    goal: Literal["latency", "cost", "energy"] = "latency"
    about: str = ""
    duration: Period = 30.0
    """Simulated seconds per candidate deployment."""


@dataclass(frozen=True, slots=True)
class Choice:
    """A candidate deployment: the assignment of roles to machines."""

    targets: tuple[str, ...]
    """Groups whose machines each hold the whole target."""
    cuts: tuple[tuple[str, int, int], ...] = ()
    """(node, first layer, end layer exclusive) if no machine holds the whole target. The first node is the leader."""
    drafters: tuple[str, ...] = ()
    """Groups that draft. One that also holds the target drafts beside it."""
    window: int | None = None
    """Draft tokens that each round waits for, or None for the adaptive policy of live leaders."""


def examples() -> dict[str, Path]:
    """Return the built-in example files, by name."""
    return {path.stem: path for path in sorted(EXAMPLES_DIR.glob("*.toml"))}


def load_spec(name: str) -> DeploymentSpec:
    """Read a file, or a built-in example from :func:`examples`. Raises ScenarioError."""
    known = examples()
    path = Path(name) if Path(name).is_file() else known.get(name)
    if path is None:
        text = f"no such file; the built-in examples are {', '.join(known)}{nearest(name, list(known))}"
        raise ScenarioError("", text, name)
    try:
        spec = read(DeploymentSpec, _beside(tomllib.loads(read_text(path)), path.parent))
        _check(spec)
    except (tomllib.TOMLDecodeError, TextError) as error:
        raise ScenarioError("", f"is not valid TOML: {error}", str(path)) from None
    except ScenarioError as error:
        raise ScenarioError(error.path, error.text, str(path)) from None
    assert isinstance(spec, DeploymentSpec)
    return spec


def _beside(value: Any, folder: Path) -> Any:
    """Return plain tables with their file names resolved against `folder`."""
    if not isinstance(value, dict):
        return value
    return {
        key: str(folder / item) if key in FILES and isinstance(item, str) else _beside(item, folder)
        for key, item in value.items()
    }


def unused_inputs(spec: DeploymentSpec) -> list[str]:
    """Return the keys of the devices and acceptance entries that nothing refers to."""
    used = {name for machine in spec.machine for name in (machine.target, machine.drafter)}
    devices = [f"device.{name}" for name in spec.device if name not in used]
    return devices + [f"acceptance.{name}" for name in spec.acceptance if name != "default"]


def _check(spec: DeploymentSpec) -> None:
    names = [machine.name for machine in spec.machine]
    for machine in spec.machine:
        if names.count(machine.name) > 1:
            raise ScenarioError(f"machine.{machine.name}", "two entries have this name; machine names must be unique")
        for key in ("target", "drafter"):
            device = getattr(machine, key)
            if device and not isinstance(spec.device.get(device), Affine | Table | Catalog):
                known = list(spec.device)
                text = (
                    f"no device {device!r} of kind 'affine', 'table' or 'catalog'; "
                    f"there are {', '.join(known)}{nearest(device, known)}"
                )
                raise ScenarioError(f"machine.{machine.name}.{key}", text)
    for index, link in enumerate(spec.link):
        for name in link.between:
            if name not in names:
                text = f"no machine {name!r}; there are {', '.join(names)}{nearest(name, names)}"
                raise ScenarioError(f"link.{index}.between", text)
        if any(set(other.between) == set(link.between) for other in spec.link[:index]):
            raise ScenarioError(f"link.{index}.between", "these machines already have a link; remove one of the two")
    if not any(machine.asks for machine in spec.machine):
        raise ScenarioError("machine", "no machine sends requests: one entry needs asks = true")
    targets = [machine for machine in spec.machine if machine.target]
    if not targets:
        raise ScenarioError("machine", "no machine can run the target: one entry needs a target device")
    if len(targets) > MAX_TARGETS:
        raise ScenarioError(
            "machine", f"{len(targets)} entries have a target device; at most {MAX_TARGETS} are supported"
        )
