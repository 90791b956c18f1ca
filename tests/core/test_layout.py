"""Matching a stage's layers to a pipeline head's target when two models share a name."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from dsdproto.roles.layout import fits, is_other_revision, revision_advice
from tests.support.simulated_cluster import holds

WEIGHTS_ID, OTHER_WEIGHTS_ID = bytes([1] * 32), bytes([2] * 32)
PROFILE_TEXT = "config=a\nkernels=b\n"


@pytest.mark.parametrize(
    ("head_weights", "stage_changes", "compatible", "other_files"),
    [
        (WEIGHTS_ID, {"profile": WEIGHTS_ID}, True, False),
        (WEIGHTS_ID, {"profile": OTHER_WEIGHTS_ID}, False, True),
        (WEIGHTS_ID, {}, True, False),
        (None, {"profile": OTHER_WEIGHTS_ID}, True, False),
        (WEIGHTS_ID, {"profile": WEIGHTS_ID, "vocabulary_digest": OTHER_WEIGHTS_ID}, False, True),
        (WEIGHTS_ID, {"profile": WEIGHTS_ID, "profile_text": "config=c\nkernels=b\n"}, False, True),
        (WEIGHTS_ID, {"profile": WEIGHTS_ID, "profile_text": "engine=torch\nconfig=c\n"}, False, False),
        (WEIGHTS_ID, {"profile": OTHER_WEIGHTS_ID, "name": "another"}, False, False),
    ],
)
def test_layers_of_other_files(
    head_weights: bytes | None, stage_changes: dict[str, Any], compatible: bool, other_files: bool
) -> None:
    """A head with layers 0:4 checks a stage's offer of 4:16. Nodes of version 0.3.0 do not identify their weights."""
    head, stage = (
        replace(holds(0, 4, text=PROFILE_TEXT), profile=head_weights),
        replace(holds(4, 16, text=PROFILE_TEXT), **stage_changes),
    )
    assert (fits(head, stage, None), is_other_revision(head, stage)) == (compatible, other_files)


def test_file_mismatch_suggests_a_command() -> None:
    assert "`dsdp models --remove acme/tiny`" in revision_advice("acme/tiny:q4", ["one"])
    assert "--remove" not in revision_advice("folder", ["one"]), "a local folder cannot be downloaded again"
