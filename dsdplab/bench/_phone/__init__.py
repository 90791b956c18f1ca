"""``dsdp bench phone``: how fast a browser tab drafts, and how much that speeds up a slow target.

::

    steps       times draft tokens and prompt tokens in the tab and in the native engine
    live        connects the real tab to a real node as a guest, and checks that the output is unchanged
    recording   runs the target once, recording its responses and forward pass times
    replay      replays those responses on the simulated clock, with the stub models of `stubs`
    report      formats the results as JSON and as text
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
from dsdplab.bench._phone.steps import NATIVE, POSITIONS, Native, time_steps
from dsdplab.bench._phone.stubs import Engine
from dsdplab.bench._phone.tab import open_tab
from dsdplab.bench.alone import decode_alone
from dsdplab.bench.cluster import contracts
from dsdplab.profile.measure import Report
from dsdpmodels.browser import Image, image_of
from dsdpmodels.compute import ONE_THREAD
from dsdpmodels.files.models_store import Q4, locate
from dsdproto.wire.messages import Contract
from reference_nodes.cli.runner import run_trio
from reference_nodes.errors import UsageError
from reference_nodes.runtime.offers import load_drafter
from reference_nodes.text.prompt_files import Prompt
from reference_nodes.text.vocabulary import Vocabulary

LIVE_TOKENS, TEMPERATURE, SEED = 32, 0.7, 1
"""Settings for the live check, in which the real tab drafts for the first prompt, once greedy and once sampled."""


@dataclass(frozen=True, slots=True)
class Plan:
    """Benchmark settings."""

    model: str
    draft_model: str
    prompts: Sequence[Prompt]
    max_tokens: int
    rtts: Sequence[float]
    """Round-trip times in milliseconds."""


def bench_phone(plan: Plan, chromium: str, progress: Report) -> dict[str, Any]:
    """Run the benchmark and return the ``--json`` report. Raises UsageError, ModelError, BackendError, StageError.

    :param chromium: the browser's path.
    """
    # The image is the draft model, packaged for download by a browser.
    vocabulary, image = Vocabulary(plan.model), image_of(plan.draft_model, plan.model)
    requests = contracts(vocabulary, plan.prompts, plan.max_tokens, 0.0, 0)
    _check(plan, image, requests)
    tokens = min(LIVE_TOKENS, plan.max_tokens)
    live = [contracts(vocabulary, plan.prompts[:1], tokens, temperature, SEED)[0] for temperature in (0.0, TEMPERATURE)]
    # A model that is loaded as its own drafter gets the same truncated output head as in a tab.
    drafted_for = plan.draft_model if locate(plan.draft_model).dense else plan.model
    native = Native(load_drafter(_in_four_bits(plan.draft_model), drafted_for, compute=ONE_THREAD).backend)
    with open_tab(chromium, image) as tab:
        times = time_steps(tab, native, [token for contract in requests for token in contract.prompt], progress)
        drafted, target = run_trio(draft_live, tab, plan.model, live, progress)
        progress("the target alone", 0, 1)
        baseline_outputs = [decode_alone(target.backend, contract).tokens for contract in live]
        recording = record(target, requests, progress)
        # Replays request the same candidates many times.
        engines = Engine(cache(tab.candidates), times[tab.kinds[0]]), Engine(cache(native.candidates), times[NATIVE])
        replays = replay_all(recording, *engines, plan.rtts, progress)
    return {
        "model": vocabulary.name,
        "draft_model": image.manifest["name"],
        "prompts": len(requests),
        "max_tokens": plan.max_tokens,
        **report.summarize_steps(times, tab.kinds[0], image),
        **report.summarize_replays(replays, plan.rtts, [prompt.kind for prompt in plan.prompts]),
        **report.compare_outputs(replays, recording.answers, live, drafted, baseline_outputs),
    }


def _check(plan: Plan, image: Image, requests: Sequence[Contract]) -> None:
    if image.manifest["vocabulary"]["digest"] != requests[0].vocabulary_digest.hex():
        raise UsageError(
            f"{plan.draft_model} and {plan.model} have different vocabularies, "
            "and a drafter in a browser tab cannot convert between them; "
            "pass a small model of the target's family to --draft-model"
        )
    needed = max(POSITIONS, *(len(contract.prompt) + contract.max_tokens for contract in requests))
    if needed > image.manifest["positions"]:
        raise UsageError(
            f"in a browser tab, {plan.draft_model} has a context of {image.manifest['positions']} tokens, "
            f"but this run needs {needed}; "
            "use shorter prompts, or lower --max-tokens"
        )


def _in_four_bits(name: str) -> str:
    """Return the name of the 4-bit variant. A tab always runs 4-bit weights, so the native baseline must too."""
    return name.removesuffix(Q4) + Q4 if locate(name).kind == "llama" else name
