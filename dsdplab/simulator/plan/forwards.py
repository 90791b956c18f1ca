"""Time and count forward passes on a simulated device. Shared by message-level and round-level simulation.

A `DeviceModel` gives the duration of a pass (`seconds`), with timing noise drawn from the random number generator
`luck`, and the node's overhead around it (`between`). A `fused` device prefills a prompt chunk in the same pass that
scores drafts; others need a separate pass. Statistics go to `meter.window`, the interval being measured.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from dsdplab.simulator.plan.devices import DeviceModel
from dsdplab.simulator.plan.measure import Meter


@dataclass(slots=True)
class VerifyTimer:
    """Times and counts one verifier's forward passes."""

    device: DeviceModel
    luck: Callable[[], float]
    meter: Meter
    name: str = ""
    """The device's name."""

    def seconds(
        self, sessions: int, rows: int, nodes: int, context: int, prefilled: int, positions: int, others: float = 0.0
    ) -> tuple[float, float]:
        """Record a job. Return the seconds spent scoring, and the seconds for the whole job including node overhead.

        :param rows: total rows scored, of which ``nodes`` are drafts.
        :param context: total prefix length of these sessions.
        :param prefilled: length of the prompt prefix, of which ``positions`` tokens are prefilled in this job.
        :param others: additional seconds that the job takes.
        """
        device, verified = self.device, self.meter.window.verified
        beyond = rows - sessions - nodes  # rows for uncached prefix tokens
        scored = alone = 0.0
        if positions and not (sessions and device.fused):
            alone = device.seconds(0, 0, prefilled, positions, self.luck)
        if sessions:
            if not alone:
                scored = device.seconds(rows, sessions, context + prefilled, positions, self.luck, beyond)
            else:
                scored = device.seconds(rows, sessions, context, 0, self.luck, beyond)
            verified.nodes += nodes
            verified.forwards += 1
            verified.rounds += sessions
            verified.context += context
            verified.sessions.add(sessions)
            verified.rows.add(rows)
        verified.prefill += positions
        verified.beyond += beyond
        took = alone + scored + others
        verified.busy += took
        self.meter.window.busy[self.name] += took
        return scored, took + device.between(sessions) if took else 0.0


@dataclass(slots=True)
class DraftTimer:
    """Times and counts one drafter's forward passes."""

    device: DeviceModel
    luck: Callable[[], float]
    meter: Meter
    name: str = ""
    """The device's name."""

    def seconds(self, sessions: int, rows: int, context: int, prompt: int) -> tuple[float, float]:
        """Record a job that expands ``rows`` nodes. Return the seconds for the forward pass and for the whole job.

        :param prompt: prompt tokens that are prefilled in this job.
        """
        if not rows:
            return 0.0, 0.0
        device, window = self.device, self.meter.window
        took = device.seconds(rows, sessions, context, prompt, self.luck)
        drafted = window.drafted
        drafted.forwards += 1
        drafted.expanded += rows
        drafted.busy += took
        window.busy[self.name] += took
        return took, took + device.between(sessions)
