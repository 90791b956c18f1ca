"""A draft model's output heads: which token ids are candidates, and how accurately they are scored."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from dsdpmodels.base import ExpandRequest
from dsdpmodels.files.hf_files import bf16_bits, from_bf16
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.loading import load_draft
from dsdpmodels.own.heads import Met as SeenTokens
from dsdpmodels.own.heads import ShortHead as ShortlistHead
from dsdpmodels.own.heads import common_ids
from tests.support.tiny_llama import SMALL, write_model

SHORTLIST = np.arange(0, 5000, 2, dtype=np.int32)
SEEN_IDS = np.array([7, 4999, 12, 301], np.int32)  # ids in the prefix; only 12 is also in the shortlist


class NoisyHead:
    """Logits of the shortlist with an error."""

    def __init__(self, exact: np.ndarray) -> None:
        rng = np.random.default_rng(1)
        self._rows = (exact[:, SHORTLIST] + 0.1 * rng.standard_normal((len(exact), len(SHORTLIST)))).astype(np.float32)

    def logits(self, hidden: np.ndarray) -> np.ndarray:
        return self._rows


def test_short_head_scores_top_and_seen_tokens_exactly() -> None:
    rng = np.random.default_rng(0)
    weight = bf16_bits(rng.standard_normal((5000, 16)))
    hidden = rng.standard_normal((2, 16)).astype(np.float32)
    exact = hidden @ from_bf16(weight).T
    head = ShortlistHead(NoisyHead(exact), weight, SHORTLIST)  # type: ignore[arg-type]
    for row, candidates in enumerate(head(hidden, [SEEN_IDS, SEEN_IDS[:0]])):
        assert candidates.ids is not None and (np.diff(candidates.ids) > 0).all()
        missed = {7, 301, 4999} if row == 0 else set()
        assert {int(i) for i in candidates.ids if i % 2} == missed
        assert len(candidates.ids) == ShortlistHead.CANDIDATES + len(missed)
        best = SHORTLIST[np.argsort(-exact[row][SHORTLIST])[:12]]
        exact_ids = np.array([*best, *sorted(missed)], np.int32)
        place = np.searchsorted(candidates.ids, exact_ids)
        assert np.array_equal(candidates.ids[place], exact_ids)
        np.testing.assert_allclose(candidates.logits[place], exact[row][exact_ids], rtol=1e-5, atol=1e-6)


def test_a_list_shorter_than_the_candidates_is_taken_whole() -> None:
    weight = bf16_bits(np.random.default_rng(0).standard_normal((40, 16)))
    hidden = np.ones((1, 16), np.float32)
    exact = hidden @ from_bf16(weight).T

    class Few:
        def logits(self, states: np.ndarray) -> np.ndarray:
            return exact[:, [3, 5]]

    (found,) = ShortlistHead(Few(), weight, np.array([3, 5], np.int32))(hidden, [np.array([4], np.int32)])  # type: ignore[arg-type]
    assert found.ids is not None and found.ids.tolist() == [3, 4, 5]
    np.testing.assert_allclose(found.logits, exact[0, 3:6], rtol=1e-5)


def test_seen_tokens_are_the_newest_distinct_ids() -> None:
    seen = SeenTokens()
    assert sorted(seen.follow([5, 9, 5])) == [5, 9]
    assert sorted(seen.follow([5, 9, 5, 11])) == [5, 9, 11]
    assert sorted(seen.follow([5, 9])) == [5, 9, 11]  # a rollback keeps the ids seen so far
    assert sorted(seen.follow([5, 9, 2])) == [2, 5, 9, 11]
    long = [5, 9, 2, *range(100, 100 + SeenTokens.MOST)]  # exceeds the capacity, which evicts the oldest ids
    assert sorted(seen.follow(long)) == list(range(100, 100 + SeenTokens.MOST))
    assert sorted(seen.follow([*long, 5])) == [5, *range(101, 100 + SeenTokens.MOST)]


def test_common_ids_are_a_quarter_of_a_large_vocabulary() -> None:
    assert len(common_ids(49152)) == 12288 and len(common_ids(5000)) == 4096
    assert common_ids(512).tolist() == list(range(512))


def test_a_draft_model_has_all_ids_unless_it_is_a_copy_of_its_target(tmp_path: Path) -> None:
    shape = SMALL | {"layers": 1, "vocab": 5000}
    small, large = (write_model(tmp_path / str(layers), shape | {"layers": layers}) for layers in (1, 2))
    rare = []
    for target in (small, large):
        draft = load_draft(ModelFiles("llama", "draft", small, "q4"), ModelFiles("llama", "target", target))
        ((found,),) = draft.expand([ExpandRequest("s", (1, 2, 3))])
        rare.append(bool((found.ids >= len(common_ids(5000))).any()))
    assert rare == [False, True]
