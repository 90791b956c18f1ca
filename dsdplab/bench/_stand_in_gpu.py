"""The CUDA backend on a card that only takes time, to measure the host: ``python -m MODULE PASS_MS STEP_MS up ...``.

It runs `dsdp` with these times for a target's pass and for the step of a model whose file name starts with "draft".
All of the backend's code runs, down to its calls to the driver. In place of the kernels, the next token is a function
of the last one and its position. Two models with the same embedding agree on `ACCEPTANCE` of the tokens.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import Any, cast
from unittest import mock

import numpy as np

from dsdplab.bench._stand_in_driver import CARD, CardSchedule, StandInDriver
from dsdpmodels.base import Draws
from dsdpmodels.engines import _own
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.own import loader
from dsdpmodels.own.backend import ChainSampler, LoadedBlock, Norm, Rows, Runner, StateSize
from dsdpmodels.own.cuda.backend import CudaBackend
from dsdpmodels.own.cuda.device import Graph
from dsdpmodels.own.cuda.draft_embedding import DraftEmbedding
from dsdpmodels.own.cuda.linear import DeviceLinear
from dsdpmodels.own.cuda.runner import DeviceRunner
from dsdpmodels.own.sampling.batch import NO_TOKEN, sample_logits
from dsdpmodels.own.weights.packing import Packing
from reference_nodes.cli.main import main as dsdp

ACCEPTANCE = 0.75
FREE_ROWS, ROW_COST = 16, 0.025
"""Each row beyond these adds that fraction to a pass."""
HEAD_SHARE = 0.15
"""The fraction of a pass that the output head and the sampler take, once the host has queued them."""
FIRST_TOKEN, NUM_STATES = 300, 4093
"""The range of the tokens that it yields, above those that stand for single bytes."""


class StandInGpu(CudaBackend):
    """The backend of one model. The first value of a hidden state is a *state*, which selects the next token."""

    def __init__(self, schedule: CardSchedule, pass_s: float, is_drafter: bool = False) -> None:
        self._driver = StandInDriver(schedule)
        super().__init__(CARD, self._driver)
        self._pass_s = pass_s
        rng = np.random.default_rng(0)
        tokens = FIRST_TOKEN + rng.permutation(NUM_STATES)
        self._tokens = tokens + is_drafter * (rng.random(NUM_STATES) >= ACCEPTANCE)

    def runner(self, blocks: Sequence[LoadedBlock], size: StateSize, owner: Runner | None = None) -> DeviceRunner:
        return _Runner(self._driver, self._pass_s, self._device, blocks, size, self.max_rows, owner)

    def linear(
        self,
        packing: Packing,
        packed: np.ndarray,
        shape: tuple[int, int],
        cap: float = 0.0,
        suppressed: Sequence[int] = (),
    ) -> DeviceLinear:
        tokens = self._tokens % shape[0]
        return _Head(self._driver, self._pass_s, tokens, self._device, packing, packed, shape, cap, suppressed)


class _Runner(DeviceRunner):
    column: np.ndarray
    """The first value of each row of the residual stream, in the pinned copy that the host reads."""

    def __init__(self, driver: StandInDriver, pass_s: float, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._driver = driver
        self._pass_s = pass_s

    def upload(self, x: np.ndarray, stage: int = 0) -> np.ndarray:
        staged = super().upload(x, stage)
        self.column = staged[:, 0]
        return staged

    def prepare(self, rows: Rows, chosen: range | None, norm: Norm | None, stage: int) -> Graph:
        self._prepared = rows.positions, chosen, norm
        return super().prepare(rows, chosen, norm, stage)

    def start(self, prepared: Graph) -> None:
        positions, chosen, norm = self._prepared

        def write_states() -> None:
            column = self.column[: len(positions)]
            column[:] = ((column.view(np.int32) >> 8) + 31 * positions) % NUM_STATES

        super().start(prepared)
        if chosen is None or not chosen.start:  # A prefill ends with a call for the last block, which takes no time.
            self._driver.occupy(self._pass_s * (1 - HEAD_SHARE + ROW_COST * max(0, len(positions) - FREE_ROWS)))
        if norm is not None:
            self._driver.defer(write_states)


class _Head(DeviceLinear):
    """Its logits have one token so far ahead that every setting samples it."""

    PEAK = 100.0

    def __init__(self, driver: StandInDriver, pass_s: float, tokens: np.ndarray, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._driver = driver
        self._seconds = HEAD_SHARE * pass_s
        self._tokens = tokens
        self._sampled = np.empty(0, np.int64)
        self._embedding = np.empty(0, np.float32)

    def logits(self, hidden: np.ndarray) -> np.ndarray:
        self._driver.occupy(self._seconds)
        return self._write_logits(super().logits(hidden), hidden[:, 0])

    def sample(self, hidden: np.ndarray, draws: Draws, width: int) -> np.ndarray:
        self._driver.occupy(self._seconds)
        super().sample(hidden, draws, width)
        return self._best(hidden[:, 0], draws, width)

    def queue_sampling(self, runner: DeviceRunner, draws: Draws, width: int, step: int = 0) -> int:
        count = len(draws.settings)
        column = cast(_Runner, runner).column[:count]

        def write_best() -> None:
            self._sampled = self._best(column, draws, width)
            self.results((step + 1) * count, width)[-count:] = self._sampled

        address = super().queue_sampling(runner, draws, width, step)
        self._driver.occupy(self._seconds)
        self._driver.defer(write_best)
        return address

    def queue_lookup(self, runner: DeviceRunner, embedding: DraftEmbedding, sampled: int, count: int) -> None:
        def write_embedding() -> None:
            cast(_Runner, runner).column[:count] = self._embedding[self._sampled[:, 0, 1]]

        super().queue_lookup(runner, embedding, sampled, count)
        self._driver.defer(write_embedding)

    def chain_sampler(self, runner: Runner, norm: Norm, embed: Callable[[np.ndarray], np.ndarray]) -> ChainSampler:
        self._embedding = embed(np.arange(self._tokens.max() + 1))[:, 0].copy()
        return super().chain_sampler(runner, norm, embed)

    def _write_logits(self, logits: np.ndarray, states: np.ndarray) -> np.ndarray:
        logits[:] = 0
        logits[np.arange(len(states)), self._tokens[states.astype(int)]] = self.PEAK
        return logits

    def _best(self, states: np.ndarray, draws: Draws, width: int) -> np.ndarray:
        if draws.masks is not None or draws.edits is not None:
            logits = self._write_logits(np.empty((len(states), self.size), np.float32), states)
            return sample_logits(logits, draws, width)
        best = np.full((len(states), width, 2), NO_TOKEN, np.int64)
        best[:, 0, 0], best[:, 0, 1] = 0, self._tokens[states.astype(int)]
        return best


def main(arguments: Sequence[str]) -> int:
    """Run the command line that follows the two times."""
    pass_s, step_s = (float(each) / 1e3 for each in arguments[:2])
    schedule = CardSchedule()

    def build(files: ModelFiles, *given: Any) -> Any:
        is_drafter = files.gguf is not None and files.gguf.name.startswith("draft")
        backend = StandInGpu(schedule, step_s if is_drafter else pass_s, is_drafter)
        return loader.build(files, *given, backend=backend)  # type: ignore[misc]

    with mock.patch.object(_own, "build", build):
        return dsdp(arguments[2:])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
