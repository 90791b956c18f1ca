"""Trace validation: use Spin to replay a simulated run in the formal model of the `quorum` profile.

A history becomes a Promela program that includes spec/model/quorum.pml and calls its actions in sequence. The program
blocks if an action's guard is false, or if a value in the model differs from that in the real state machine.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory

from dsdplab.simulator._history import UNKNOWN_TOKEN, History, Prefix, record
from dsdplab.simulator.mutants import planted
from dsdplab.simulator.scenario import draw as random_scenario
from dsdplab.simulator.scenario import hunted as with_leader_failures
from dsdplab.simulator.swarm import Swarm
from dsdproto.errors import LocalError

MODEL = Path(__file__).resolve().parents[2] / "spec" / "model" / "quorum.pml"
"""The model's path in a source checkout."""
SHOWN_STEPS = 12
"""Number of steps to print from a history that the model rejects."""


@dataclass(frozen=True, slots=True)
class Failure:
    """A run that the model rejects, or in which one of the simulator's checks found a violation."""

    seed: int
    text: str
    steps: list[str]
    """The last steps, ending with the rejected one. Empty if the model allows them all."""


@dataclass(slots=True)
class Replayed:
    """The result of replaying a range of seeds."""

    seeds: int = 0
    steps: Counter[str] = field(default_factory=Counter)
    """Number of steps by action."""
    runs_with: Counter[str] = field(default_factory=Counter)
    failure: Failure | None = None


def missing_tools() -> list[str]:
    """Return the required programs that are not on PATH. Spin needs gcc as its preprocessor."""
    return [name for name in ("spin", "gcc") if shutil.which(name) is None]


def replay(
    seeds: Sequence[int],
    *,
    takeovers: bool = False,
    mutant: str | None = None,
    model: Path = MODEL,
    progress: Callable[[Swarm, int], None] | None = None,
) -> Replayed:
    """Check the runs of ``seeds`` against the model, stopping at the first failure.

    Raises LocalError if Spin or the model is missing, or Spin cannot read the model.

    :param takeovers: fail leaders repeatedly (:func:`~dsdplab.simulator.scenario.hunted`).
    :param mutant: inject this bug into the state machines first.
    :param progress: called after each seed, as by :func:`~dsdplab.simulator.swarm.sweep`.
    """
    if missing := missing_tools():
        raise LocalError(f"the model needs {' and '.join(missing)} on the PATH; Debian's packages have these names")
    if not model.is_file():
        raise LocalError(f"no model at {model}; pass a checkout's spec/model/quorum.pml to --model")
    result, begin = Replayed(), time.monotonic()
    with TemporaryDirectory() as folder, planted(mutant) if mutant else nullcontext():
        shutil.copy(model, Path(folder, "quorum.pml"))
        for seed in seeds:
            outcome, histories = record(
                with_leader_failures(random_scenario(seed)) if takeovers else random_scenario(seed)
            )
            _count(result, histories)
            for history in histories:
                result.failure = result.failure or _check(seed, history, Path(folder))
            if result.failure is None and outcome.violation is not None:
                text = f"the model allows the steps so far, but a check ended the run: {outcome.violation}"
                result.failure = Failure(seed, text, [])
            if progress is not None:
                progress(Swarm(result.seeds, seconds=time.monotonic() - begin), len(seeds))
            if result.failure is not None:
                break
    return result


def _count(result: Replayed, histories: list[History]) -> None:
    actions = Counter(step.action for history in histories for step in history.steps)
    views = max((sum(step.action == "Adopt" for step in history.steps) for history in histories), default=0)
    result.seeds += 1
    result.steps += actions
    result.runs_with["two views or more"] += views >= 2
    result.runs_with["four views or more"] += views >= 4
    result.runs_with["restarts"] += actions["Restart"] > 0
    result.runs_with["RESUME"] += actions["Resume"] > 0
    result.runs_with["a takeover, a restart and RESUME"] += min(views - 1, actions["Restart"], actions["Resume"]) > 0


def _check(seed: int, history: History, folder: Path) -> Failure | None:
    """Run one history through Spin in ``folder``, which holds quorum.pml. Raises LocalError if Spin fails."""
    Path(folder, "run.pml").write_text(_program(history), "ascii")
    ran = subprocess.run(["spin", "run.pml"], cwd=folder, capture_output=True, text=True, check=False)
    output = ran.stdout + ran.stderr
    begun = len(re.findall(r"^\s*step$", output, re.M))
    broken = re.search(r"failed assertion: assert\((.*)\)", output)
    if not begun or (broken is None and ran.returncode):
        raise LocalError(f"Spin cannot run the model: {output.strip()[:500]}")
    if begun > len(history.steps):
        return None
    why = "is not allowed by the model" if broken is None else f"breaks the model's assertion {broken[1]}"
    return Failure(seed, f"step {begun} {why}", _lines(history, _format_prefix)[:begun][-SHOWN_STEPS:])


def _program(history: History) -> str:
    values = [value for step in history.steps for value in (*step.arguments, *(value for _, value in step.expected))]
    # In sorted order, all extensions of a prefix directly follow it.
    prefixes = sorted({(), *(value for value in values if isinstance(value, tuple))})
    numbers = {prefix: number for number, prefix in enumerate(prefixes)}
    last = [max(numbers[other] for other in prefixes if other[: len(prefix)] == prefix) for prefix in prefixes]

    def above(action: str, argument: int) -> int:
        found = [step.arguments[argument] for step in history.steps if step.action == action]
        return 1 + max((value for value in found if isinstance(value, int)), default=0)

    heights = max(above("Propose", 1), above("Accept", 2))
    lines = _lines(history, lambda prefix: str(numbers[prefix]))
    return "\n".join(
        [
            f"#define VOTERS {len(history.group)}",
            f"#define VIEWS {max(above('Promise', 1), above('Adopt', 0), above('Accept', 1), above('Learn', 1))}",
            f"#define CHANNELS {max(1, len(history.channels))}",
            f"#define HEIGHTS {heights}",
            "#define BLOCKS HEIGHTS",
            "#define number int",
            f"int length[{len(prefixes)}] = {{ {', '.join(str(len(prefix)) for prefix in prefixes)} }};",
            f"int last[{len(prefixes)}] = {{ {', '.join(map(str, last))} }};",
            "#define LENGTH(p) length[p]",
            "#define PREFIX(p, q) ((p) <= (q) && (q) <= last[p])",
            '#include "quorum.pml"',
            "init {",
            *(f'printf("step\\n"); {line};' for line in [*lines, "skip"]),
            "}\n",
        ]
    )


def _lines(history: History, name: Callable[[Prefix], str]) -> list[str]:
    """Format the steps as Promela, using ``name`` to format prefixes."""

    def text(value: int | Prefix) -> str:
        return name(value) if isinstance(value, tuple) else str(value)

    return [
        f"{step.action}({', '.join(map(text, step.arguments))})"
        + "".join(f"; {expression} == {text(value)}" for expression, value in step.expected)
        for step in history.steps
    ]


def _format_prefix(prefix: Prefix) -> str:
    words = (str(token) if token >= 0 else "?" if token == UNKNOWN_TOKEN else "finish" for token in prefix)
    return f"[{' '.join(words)}]"
