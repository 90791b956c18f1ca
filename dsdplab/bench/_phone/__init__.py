"""``dsdp bench phone``: how fast a browser's tab drafts, and what that brings to a slow target.

::

    steps       a draft token and a prompt token in the tab, beside the native engine
    live        the real tab as the guest of a real node: is the text the target's own?
    recording   the target once: its answers, and the times of its forwards
    replay      those answers many times on the simulated clock, on the models of `stand_ins`
    report      the figures, for programs and for people
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

from dsdplab.bench._phone import report
from dsdplab.bench._phone.live import draft_live
from dsdplab.bench._phone.recording import record
from dsdplab.bench._phone.replay import replay_all
from dsdplab.bench._phone.stand_ins import Engine
from dsdplab.bench._phone.steps import NATIVE, POSITIONS, Native, time_steps
from dsdplab.bench._phone.tab import open_tab
from dsdplab.bench.alone import decode_alone
from dsdplab.bench.cluster import contracts
from dsdplab.profile.measure import Report
from dsdpmodels.browser import Image, image_of
from dsdpmodels.compute import ONE_THREAD
from dsdpmodels.files.models_store import Q4, locate
from dsdproto.wire.messages import Contract
from reference_nodes.cli.options import Prompt, UsageError
from reference_nodes.cli.runner import run_trio
from reference_nodes.runtime.offers import load_drafter
from reference_nodes.text.vocabulary import Vocabulary

LIVE_TOKENS, TEMPERATURE, SEED = 32, 0.7, 1
"""The real tab drafts so much of an answer to the first question, greedy and sampled."""


@dataclass(frozen=True, slots=True)
class Plan:
    """What to measure."""

    model: str
    draft_model: str
    prompts: Sequence[Prompt]
    max_tokens: int
    rtts: Sequence[float]
    """milliseconds"""


def bench_phone(plan: Plan, chromium: str, progress: Report) -> dict[str, Any]:
    """Keys as printed by ``--json``. Raises UsageError, ModelError, BackendError, StageError.

    :param chromium: the browser's path.
    """
    vocabulary, image = Vocabulary(plan.model), image_of(plan.draft_model, plan.model)
    asked = contracts(vocabulary, plan.prompts, plan.max_tokens, 0.0, 0)
    _check(plan, image, asked)
    tokens = min(LIVE_TOKENS, plan.max_tokens)
    live = [contracts(vocabulary, plan.prompts[:1], tokens, heat, SEED)[0] for heat in (0.0, TEMPERATURE)]
    # As its own drafter a model has the short head that a tab has.
    drafted_for = plan.draft_model if locate(plan.draft_model).dense else plan.model
    native = Native(load_drafter(_in_four_bits(plan.draft_model), drafted_for, compute=ONE_THREAD).backend)
    with open_tab(chromium, image) as tab:
        times = time_steps(tab, native, [token for contract in asked for token in contract.prompt], progress)
        drafted, target = run_trio(draft_live, tab, plan.model, live, progress)
        progress("the target alone", 0, 1)
        alone = [decode_alone(target.backend, contract).tokens for contract in live]
        recording = record(target, asked, progress)
        # Replays ask for the same guesses again and again.
        engines = Engine(cache(tab.guess), times[tab.kinds[0]]), Engine(cache(native.guess), times[NATIVE])
        told = replay_all(recording, *engines, plan.rtts, progress)
    return {
        "model": vocabulary.name,
        "draft_model": image.manifest["name"],
        "prompts": len(asked),
        "max_tokens": plan.max_tokens,
        **report.of_steps(times, tab.kinds[0], image),
        **report.of_replays(told, plan.rtts, [prompt.kind for prompt in plan.prompts]),
        **report.of_texts(told, recording.answers, live, drafted, alone),
    }


def _check(plan: Plan, image: Image, asked: Sequence[Contract]) -> None:
    if image.manifest["vocabulary"]["digest"] != asked[0].vocabulary_digest.hex():
        raise UsageError(
            f"{plan.draft_model} has another vocabulary than {plan.model}, and a tab does not translate; "
            "name a small model of the target's family with --draft-model"
        )
    needed = max(POSITIONS, *(len(contract.prompt) + contract.max_tokens for contract in asked))
    if needed > image.manifest["positions"]:
        raise UsageError(
            f"a tab holds {image.manifest['positions']} positions of {plan.draft_model}, and this run needs {needed}; "
            "ask shorter questions, or lower --max-tokens"
        )


def _in_four_bits(name: str) -> str:
    """A tab has every model in four bits, and so must the engine that it is compared with."""
    return name.removesuffix(Q4) + Q4 if locate(name).kind == "llama" else name
