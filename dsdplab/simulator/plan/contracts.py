"""Turn simulated requests into session contracts: only a length for modelled devices, real text for live ones.

A contract fixes what a session generates: its prompt, sampling settings, seed and limits. Live devices run real models,
whereas modelled devices only simulate their timing.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from dsdplab.simulator.cluster import VOCABULARY_DIGEST
from dsdplab.simulator.plan.oracle import VOCABULARY, prompt_of, seed_of, unique
from dsdplab.simulator.plan.oracle import begun as with_shared_prefix
from dsdplab.simulator.plan.scenario import FromPrompts, Live, Scenario
from dsdplab.simulator.plan.schema import ScenarioError
from dsdplab.simulator.plan.workload import Request
from dsdproto._testing import contract
from dsdproto.registry import CommitProfile
from dsdproto.wire.messages import Contract

if TYPE_CHECKING:
    from reference_nodes.text.vocabulary import Vocabulary

_prompt = lru_cache(maxsize=256)(prompt_of)


class Contracts(Protocol):
    """Builds the contracts for a run."""

    vocabulary: tuple[int, bytes]
    """(size, digest)"""
    lengths: Sequence[int]
    """Token counts of the prompts that requests cycle through. Empty if prompts are generated from a length."""

    def of(self, request: Request, quorum: bool) -> Contract:
        """Return the contract for a request."""
        ...


class SyntheticContracts:
    """Contracts with synthetic prompts. The seed encodes the session number and prompt length, for the oracles."""

    vocabulary = (VOCABULARY, VOCABULARY_DIGEST)
    lengths: Sequence[int] = ()

    def of(self, request: Request, quorum: bool) -> Contract:
        """Return the contract for a request."""
        seed, prompt = seed_of(request.number, request.prompt), _prompt(request.prompt)
        chat = request.number if request.chat is None else request.chat
        prompt = unique(prompt, chat) if request.front is None else with_shared_prefix(prompt, *request.front, chat)
        return _contract(prompt, request.output, (), self.vocabulary, seed, quorum)


class TextContracts:
    """Contracts with real text.

    :param stop_tokens: ids that end a response early.
    :param prompts: token ids of prompts to cycle through. If empty, each request takes a slice of ``text``.
    :param text: token ids of running text.
    :param temperature: 0 is greedy. When sampling, each prompt has its own seed.
    """

    def __init__(
        self,
        vocabulary: tuple[int, bytes],
        stop_tokens: Sequence[int],
        prompts: Sequence[Sequence[int]] = (),
        text: Sequence[int] = (),
        temperature: float = 0.0,
    ) -> None:
        self.vocabulary, self._temperature = vocabulary, temperature
        self.lengths: Sequence[int] = [len(prompt) for prompt in prompts]
        self._stop, self._prompts, self._text = tuple(sorted(set(stop_tokens))), prompts, text

    def of(self, request: Request, quorum: bool) -> Contract:
        """Return the contract for a request."""
        if self._prompts:
            prompt = tuple(self._prompts[request.number % len(self._prompts)])
        else:
            # Start each request at a different offset, since similar prompts would get similar responses.
            begin = request.number * STRIDE
            prompt = tuple(self._text[(begin + index) % len(self._text)] for index in range(request.prompt))
        seed = 1 + request.number % max(len(self._prompts), 1) if self._temperature else 0
        return _contract(prompt, request.output, self._stop, self.vocabulary, seed, quorum, self._temperature)


STRIDE = 17
"""Offset in tokens between the slices of running text for consecutive requests."""


def text_contracts(scenario: Scenario, target: Live) -> TextContracts:
    """Return the contracts for a scenario with live devices. Raises ScenarioError for an unusable prompt file."""
    from reference_nodes.errors import UsageError
    from reference_nodes.text.default_prompts import questions
    from reference_nodes.text.prompt_files import Prompt, read_prompts
    from reference_nodes.text.vocabulary import Vocabulary

    vocabulary: Vocabulary = Vocabulary(target.model)
    given = getattr(scenario.workload, "prompt", None)
    prompts: list[list[int]] = []
    if isinstance(given, FromPrompts):
        try:
            prompts = [vocabulary.encode(prompt) for prompt in read_prompts(Path(scenario.folder) / given.file)]
        except UsageError as error:
            raise ScenarioError("workload.prompt.file", str(error)) from None
    text = vocabulary.encode(Prompt("\n\n".join(prompt.text for prompt in questions()), raw=True))
    return TextContracts((vocabulary.size, vocabulary.digest), vocabulary.stop_tokens, prompts, text)


def _contract(
    prompt: tuple[int, ...],
    output: int,
    stop_tokens: tuple[int, ...],
    vocabulary: tuple[int, bytes],
    seed: int,
    quorum: bool,
    temperature: float = 0.0,
) -> Contract:
    profile = int(CommitProfile.QUORUM if quorum else CommitProfile.SOLO)
    return contract(
        prompt, output, vocabulary, temperature=temperature, seed=seed, stop_tokens=stop_tokens, commit_profile=profile
    )
