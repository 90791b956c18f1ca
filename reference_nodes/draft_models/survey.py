"""Choose a draft model from the candidates, by estimate or by benchmarking them on a response of the target.

A benchmark replays a recorded request and response, and measures the draft model's speed and acceptance rate.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence

from dsdpmodels.base import BackendError, ModelError
from dsdpmodels.compute import Compute
from reference_nodes.draft_models.benchmark import SampleResponse, Tried, acceptance_rate, try_draft
from reference_nodes.draft_models.candidates import (
    NGRAM_DRAFTERS,
    Candidate,
    as_drafter,
    candidates,
    fetch_tokenizers,
    is_large,
)
from reference_nodes.draft_models.estimates import rows_of
from reference_nodes.draft_models.gains import head_speedup
from reference_nodes.draft_models.sizes import size_of
from reference_nodes.runtime.offers import Say

MAX_SHORTLIST = 3
"""Maximum number of local models with weights to shortlist. Each takes a few seconds to load."""
MIN_DOWNLOAD_GAIN = 1.15
"""Factor by which a model's estimated speedup must exceed the best local model's to justify downloading it."""
MIN_DOWNLOAD_GAIN_IF_LARGE = 1.03
"""The same for a large target, beside which a draft model is a small download."""

Fetch = Callable[[str], object]
"""Downloads a model. Raises ModelError."""


def usual(
    target: str, *, apart: bool = False, without: Container[str] = (), rows: Sequence[float] = (), head: bool = False
) -> list[str]:
    """Return default drafters of different kinds for a target, best first, based on estimates only.

    Does not use the network. The first model may need to be downloaded.

    :param apart: the drafters run on separate machines, not on the target's.
    :param without: models to exclude because they could not be obtained.
    :param rows: the target's measured cost curve; see :func:`candidates`.
    :param head: the target runs with a draft head, so a model with weights must be clearly faster than that.
    """

    def gain(one: Candidate) -> float:
        """Return the estimated speedup on a separate machine, or else on the target's."""
        return one.expected if apart else one.shared

    min_gain = _min_download_gain(target)
    baseline = min_gain * head_speedup(rows or rows_of(size_of(target))) if head else 1.0
    found = [each for each in candidates(target, rows=rows) if each.name not in without]
    with_weights = _prefer_related([each for each in found if each.size is not None and gain(each) > baseline], gain)
    local = [each for each in with_weights if each.fetched]
    # Skip gated models: `survey` can fall back to another model if a download is refused, but this function cannot.
    remote = [each for each in with_weights if not each.fetched and not each.gated]
    best = max(local, key=gain, default=None)
    if remote and (best is None or max(map(gain, remote)) >= min_gain * gain(best)):
        # On the target's machine, a large draft model may be clearly slower overall despite the best acceptance rate.
        min_speedup = max(map(gain, remote)) / min_gain
        best = _smallest([each for each in remote if gain(each) >= min_speedup], min_gain)
    weightless = [each.name for each in found if each.size is None]  # such as n-gram lookup
    return [best.name, *weightless] if best else weightless


def _min_download_gain(target: str) -> float:
    return MIN_DOWNLOAD_GAIN_IF_LARGE if is_large(target) else MIN_DOWNLOAD_GAIN


def survey(
    target: str,
    said: SampleResponse,
    compute: Compute,
    say: Say,
    fetch: Fetch,
    *,
    served: str = "",
    besides: Sequence[str] = (),
    rows: Sequence[float] = (),
) -> list[Tried]:
    """Benchmark the most promising draft models on a sample response. Blocks for a few seconds, plus any download.

    :param target: only its tokenizer is needed.
    :param said: the recorded request and response to replay.
    :param say: called with progress messages.
    :param served: the real target's name, if ``target`` only supplies its vocabulary.
    :param besides: other machines' draft models. Local copies are benchmarked too, to find a model to complement them.
    :param rows: the target's measured cost curve; see :func:`candidates`.
    """
    fetch_tokenizers(target, served)
    found = candidates(target, served, rows)
    known = {candidate.name for candidate in found if candidate.fetched}
    names = [*shortlist(found), *(name for name in besides if name in known)]
    names[:0] = _download_first(worth_fetching(found, _min_download_gain(served or target)), say, fetch)
    return try_all(names, target, said, compute, say)


def try_all(names: Sequence[str], target: str, said: SampleResponse, compute: Compute, say: Say) -> list[Tried]:
    """Benchmark the models in turn, reporting progress before and after each."""
    tried = []
    for name in dict.fromkeys(names):
        say(f"trying {name}")
        try:
            tried.append(try_draft(name, target, said, compute))
        except (ModelError, BackendError) as error:
            say(f"  this model cannot draft on this machine: {error}")
        else:
            say(f"  {text_of(tried[-1])}")
    return tried


def shortlist(found: Sequence[Candidate]) -> list[str]:
    """Return the local models to benchmark, most promising first, followed by a drafter without weights."""
    local = [candidate for candidate in found if candidate.fetched]
    with_weights = sorted((each for each in local if each.size is not None), key=lambda each: -each.expected)
    weightless = [each for each in local if each.size is None]
    return [
        each.name
        for each in (
            *with_weights[:MAX_SHORTLIST],
            *(weightless[:1] if weightless[0].name in NGRAM_DRAFTERS else weightless),
        )
    ]


def worth_fetching(found: Sequence[Candidate], min_gain: float = MIN_DOWNLOAD_GAIN) -> list[Candidate]:
    """Return the models not yet downloaded that should clearly beat the local ones, in order of preference."""
    best = max((each.expected for each in _prefer_related(found) if each.fetched and each.size), default=1.0)
    remote = [each for each in found if not each.fetched and each.expected >= min_gain * best]
    ranked = []
    while remote:
        ranked.append(_smallest(_prefer_related(remote), min_gain))
        remote.remove(ranked[-1])
    return ranked


def _prefer_related(
    options: Sequence[Candidate], gain: Callable[[Candidate], float] = lambda each: each.expected
) -> list[Candidate]:
    """Drop models with a foreign vocabulary unless their estimate beats all that have (nearly) the target's.

    That applies even to small or local ones, because their estimates hold for English at best.
    """
    available = [each for each in options if each.related and each.size and (each.fetched or not each.gated)]
    threshold = max(map(gain, available), default=0.0)
    return [each for each in options if each.related or gain(each) > threshold]


def _smallest(options: Sequence[Candidate], min_gain: float) -> Candidate:
    """Return the candidate with the fewest active parameters whose estimated speedup is close to the best."""
    min_speedup = max(each.expected for each in options) / min_gain
    near = [each for each in options if each.expected >= min_speedup]
    return min(near, key=lambda each: each.size.active if each.size else 0)


def _download_first(missing: Sequence[Candidate], say: Say, fetch: Fetch) -> list[str]:
    """Download the first candidate that is available. Return a list with its name, or an empty list."""
    for candidate in missing:
        say(f"downloading {candidate.name}, which is likely to draft better than the local models")
        try:
            fetch(candidate.name)
            return [as_drafter(candidate.name)]
        except (ModelError, BackendError) as error:
            say(f"  skipping {candidate.name}: {error}")
    return []


def text_of(tried: Tried) -> str:
    """Format a benchmark result for display."""
    return f"{1000 * tried.seconds:.1f} ms per draft token, {100 * acceptance_rate(tried.hits):.0f}% acceptance rate"
