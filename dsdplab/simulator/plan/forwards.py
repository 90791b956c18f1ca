"""Time and count forward passes on a simulated device. Shared by message-level and round-level simulation."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from dsdplab.simulator.plan._device_model import DeviceModel
from dsdplab.simulator.plan.measure import Meter


@dataclass(slots=True)
class VerifyTimer:
    """Times and counts one verifier's forward passes."""

    device: DeviceModel
    luck: Callable[[], float]
    """Random number generator for timing noise."""
    meter: Meter
    name: str = ""
    """The device's name."""

    def seconds(
        self, sessions: int, rows: int, nodes: int, context: int, prefilled: int, positions: int, others: float = 0.0
    ) -> tuple[float, float]:
        """Record a job. Return the seconds spent scoring, and the seconds for the whole job including node overhead.

        :param sessions: batch size; 0 for a job that verifies nothing.
        :param rows: total token positions scored, of which ``nodes`` are draft tokens.
        :param context: total prefix length of these sessions.
        :param prefilled: length of the prompt prefix, of which ``positions`` tokens are prefilled in this job.
        :param others: additional seconds that the job takes.
        """
        device, stats = self.device, self.meter.window.verified  # verifier counters of the measurement interval
        # Each session scores its last token and its drafts. Any other rows are prefix tokens missing from the KV cache.
        uncached_rows = rows - sessions - nodes
        scoring_s = prefill_s = 0.0
        if positions and not (sessions and device.fused):  # The prefill needs its own forward pass.
            prefill_s = device.seconds(0, 0, prefilled, positions, self.luck)
        if sessions:
            if not prefill_s:
                scoring_s = device.seconds(rows, sessions, context + prefilled, positions, self.luck, uncached_rows)
            else:
                scoring_s = device.seconds(rows, sessions, context, 0, self.luck, uncached_rows)
            stats.nodes += nodes
            stats.forwards += 1
            stats.rounds += sessions
            stats.context += context
            stats.sessions.add(sessions)
            stats.rows.add(rows)
        stats.prefill += positions
        stats.beyond += uncached_rows
        busy_s = prefill_s + scoring_s + others
        stats.busy += busy_s
        self.meter.window.busy[self.name] += busy_s
        return scoring_s, busy_s + device.between(sessions) if busy_s else 0.0  # Add the overhead between passes.

    def layers_seconds(self, prefilled: int, positions: int, share: float) -> float:
        """Record a prefill of ``positions`` tokens, up to ``prefilled``, through a ``share`` of the layers."""
        return self.spend(share * self.device.seconds(0, 0, prefilled, positions, self.luck) if positions else 0.0)

    def spend(self, seconds: float) -> float:
        """Record that the device is busy outside a whole forward pass, and return the same seconds."""
        self.meter.window.verified.busy += seconds
        self.meter.window.busy[self.name] += seconds
        return seconds


@dataclass(slots=True)
class DraftTimer:
    """Times and counts one drafter's forward passes."""

    device: DeviceModel
    luck: Callable[[], float]
    """Random number generator for timing noise."""
    meter: Meter
    name: str = ""
    """The device's name."""

    def seconds(self, sessions: int, rows: int, context: int, prompt: int) -> tuple[float, float]:
        """Record a job. Return the seconds for the forward pass, and for the whole job including node overhead.

        :param rows: draft tree nodes whose next tokens are computed.
        :param prompt: prompt tokens that are prefilled in this job.
        """
        if not rows:
            return 0.0, 0.0
        device, window = self.device, self.meter.window
        busy_s = device.seconds(rows, sessions, context, prompt, self.luck)
        stats = window.drafted
        stats.forwards += 1
        stats.expanded += rows
        stats.busy += busy_s
        window.busy[self.name] += busy_s
        return busy_s, busy_s + device.between(sessions)
