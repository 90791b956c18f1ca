"""From candidates to one that drafts: by what is likely, or by trying them along a text of the target."""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence

from dsdpmodels.base import BackendError, ModelError
from dsdpmodels.compute import Compute
from reference_nodes.draft_models.candidates import REPEATS, Candidate, as_drafter, candidates
from reference_nodes.draft_models.trial import Said, Tried, share, try_draft
from reference_nodes.runtime.offers import Say

MOST = 3
"""Models with weights that are tried in one go: each takes some seconds to load."""
FETCHING = 1.15
"""How much more than with those that are here a cluster must be likely to gain by a model that has to be fetched."""

Fetch = Callable[[str], object]
"""Brings a model to this machine. Raises ModelError."""


def usual(target: str, *, apart: bool = False, without: Container[str] = ()) -> list[str]:
    """Drafters of different kinds for a target, the best first, where nobody measures. Asks nobody; the first may have
    to be fetched.

    :param apart: each drafts on a machine of its own, not on the target's.
    :param without: those that could not be had.
    """

    def gain(one: Candidate) -> float:
        return one.expected if apart else one.shared

    found = [each for each in candidates(target) if each.name not in without]
    heavy = [each for each in found if each.size is not None and gain(each) > 1.0]
    here = [each for each in heavy if each.fetched]
    # Whoever measures may meet with a licence; here nobody could choose another one then.
    away = [each for each in heavy if not each.fetched and not each.gated]
    best = max(here, key=gain, default=None)
    if away and (best is None or max(map(gain, away)) >= FETCHING * gain(best)):
        # On the target's machine a large one may bring clearly less, though it guesses best.
        enough = max(map(gain, away)) / FETCHING
        best = _smallest([each for each in away if gain(each) >= enough])
    light = [each.name for each in found if each.size is None]
    return [best.name, *light] if best else light


def survey(
    target: str,
    said: Said,
    compute: Compute,
    say: Say,
    fetch: Fetch,
    *,
    served: str = "",
    besides: Sequence[str] = (),
) -> list[Tried]:
    """Blocks for some seconds, and for as long as a model takes to come.

    :param target: its tokenizer is enough.
    :param served: as of :func:`~reference_nodes.draft_models.candidates`.
    :param besides: models that other machines draft with: tried too where they are here, to see what adds to them.
    """
    found = candidates(target, served)
    known = {candidate.name for candidate in found if candidate.fetched}
    names = [*shortlist(found), *(name for name in besides if name in known)]
    names[:0] = _fetched(worth_fetching(found), say, fetch)
    return try_all(names, target, said, compute, say)


def try_all(names: Sequence[str], target: str, said: Said, compute: Compute, say: Say) -> list[Tried]:
    """One after the other, with a line before each and one after."""
    tried = []
    for name in dict.fromkeys(names):
        say(f"trying {name}")
        try:
            tried.append(try_draft(name, target, said, compute))
        except (ModelError, BackendError) as error:
            say(f"  it does not draft here: {error}")
        else:
            say(f"  {text_of(tried[-1])}")
    return tried


def shortlist(found: Sequence[Candidate]) -> list[str]:
    """Those to try of what is here, the likeliest first, and one that has no weights."""
    here = [candidate for candidate in found if candidate.fetched]
    heavy = sorted((each for each in here if each.size is not None), key=lambda each: -each.expected)
    light = [each for each in here if each.size is None]
    return [each.name for each in (*heavy[:MOST], *(light[:1] if light[0].name in REPEATS else light))]


def worth_fetching(found: Sequence[Candidate]) -> list[Candidate]:
    """Those that promise clearly more than what is here, the one to take first."""
    best = max((candidate.expected for candidate in found if candidate.fetched and candidate.size), default=1.0)
    away = [each for each in found if not each.fetched and each.expected >= FETCHING * best]
    ranked = []
    while away:
        ranked.append(_smallest(away))
        away.remove(ranked[-1])
    return ranked


def _smallest(some: Sequence[Candidate]) -> Candidate:
    """Of those that bring about as much as the best."""
    enough = max(each.expected for each in some) / FETCHING
    near = [each for each in some if each.expected >= enough]
    return min(near, key=lambda each: each.size.parameters if each.size else 0)


def _fetched(missing: Sequence[Candidate], say: Say, fetch: Fetch) -> list[str]:
    """The first that can be had."""
    for candidate in missing:
        say(f"fetching {candidate.name}, which is likely to draft better than what is here")
        try:
            fetch(candidate.name)
            return [as_drafter(candidate.name)]
        except (ModelError, BackendError) as error:
            say(f"  {candidate.name} is left out: {error}")
    return []


def text_of(tried: Tried) -> str:
    """For people."""
    return f"{1000 * tried.seconds:.1f} ms a draft token, right {100 * share(tried.hits):.0f} % of the time"
