"""How long a forward takes, as a function of what is in it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import exp
from pathlib import Path
from typing import Protocol

from dsdplab.simulator.plan.luck import normal
from dsdplab.simulator.plan.scenario import Affine, Device, Stages, Table
from dsdplab.simulator.plan.schema import ScenarioError

NONE: Mapping[str, Device] = {}


class DeviceModel(Protocol):
    @property
    def message(self) -> float:
        """Seconds that a message takes from the job during which it comes in."""
        ...

    @property
    def fused(self) -> bool:
        """Whether a chunk of a prompt is part of the forward that scores."""
        ...

    def between(self, sessions: int) -> float:
        """Seconds of the node around a job of so many sessions, which its forward does not report."""
        ...

    def seconds(
        self,
        rows: int,
        sessions: int,
        context_tokens: int,
        prefill_positions: int,
        luck: Callable[[], float],
        beyond: int = 0,
    ) -> float:
        """Seconds of one forward.

        :param rows: verifier: for each session 1, its draft nodes, and what is missing of its prefix; drafter: nodes
            expanded; 0: only a prompt is computed.
        :param context_tokens: lengths of the prefixes of all sessions, added up.
        :param luck: gives uniform numbers.
        :param beyond: of ``rows``, missing positions of prefixes.
        """
        ...


class AffineDevice:
    """Constants, as given."""

    def __init__(self, given: Affine) -> None:
        self.message, self.fused, self._overhead = given.per_message, given.fused, given.overhead
        self._base, self._row, self._session = given.base, given.per_row, given.per_session
        self._context, self._prefill, self._spread = given.per_context, given.per_prefill, given.spread

    def seconds(
        self,
        rows: int,
        sessions: int,
        context_tokens: int,
        prefill_positions: int,
        luck: Callable[[], float],
        beyond: int = 0,
    ) -> float:
        took = self._base + self._row * rows + self._session * sessions
        took += self._context * context_tokens + self._prefill * prefill_positions
        return took * exp(self._spread * normal(luck())) if self._spread else took

    def between(self, sessions: int) -> float:
        return self._overhead


class MeasuredDevice:
    """A profile, as `dsdp profile` measured it; nodes compute a prompt in forwards of its own."""

    def __init__(self, given: Table, folder: Path, role: str) -> None:
        from dsdplab.profile.document import ProfileError, load_profile
        from dsdplab.profile.table import Table as Measured

        try:
            profile = load_profile(folder / given.profile)
        except ProfileError as error:
            raise ScenarioError("profile", str(error)) from None
        if profile.role != role:
            text = f"{given.profile} was measured on a {profile.role}, but is used for a {role}"
            raise ScenarioError("profile", text)
        table = Measured(profile, given.scale, given.spread == "measured")
        self.message, self.between, self.seconds = table.message, table.between, table.seconds
        # A drafter's prompt is part of the job that expands its end, a verifier's a forward of its own.
        self.fused = role == "drafter"


class StagedDevice:
    """One stage behind the other. The first one sends rows to each of the others, and gets them back (SPEC.md, 14.7).

    :param stages: models of the machines, in the order of the layers.
    """

    def __init__(self, given: Stages, stages: Sequence[DeviceModel]) -> None:
        self.message, self.fused = max([stage.message for stage in stages]), all(stage.fused for stage in stages)
        self._stages, others = stages, len(stages) - 1
        self._hops = others * (given.per_hop + given.rtt)
        self._row = others * 2 * 8.0 * given.row_bytes / given.bandwidth if given.bandwidth else 0.0

    def seconds(
        self,
        rows: int,
        sessions: int,
        context_tokens: int,
        prefill_positions: int,
        luck: Callable[[], float],
        beyond: int = 0,
    ) -> float:
        given = rows, sessions, context_tokens, prefill_positions, luck, beyond
        return sum(
            [stage.seconds(*given) for stage in self._stages], self._hops + self._row * (rows + prefill_positions)
        )

    def between(self, sessions: int) -> float:
        return self._stages[0].between(sessions)


def device_model(
    device: Device, folder: Path, role: str, where: str, devices: Mapping[str, Device] = NONE
) -> DeviceModel:
    """The model of a scenario's device for a role, ``"verifier"`` or ``"drafter"``.

    :param where: path of the device's key, for errors.
    :param devices: of the scenario, by name: a device may consist of others.

    Raises ScenarioError for a profile that cannot be used.
    """
    if isinstance(device, Stages):
        parts = [device_model(devices[name], folder, role, f"device.{name}", devices) for name in device.stages]
        return StagedDevice(device, parts)
    if isinstance(device, Affine):
        return AffineDevice(device)
    try:
        return MeasuredDevice(device, folder, role)
    except ScenarioError as error:
        raise ScenarioError(f"{where}.{error.path}", error.text) from None
