"""Matching a stage's layers to a pipeline head's target when two models share a name."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from dsdproto.roles.layout import about_other_files, fits, of_other_files
from tests.support.simulated_cluster import holds

ONE, OTHER = bytes([1] * 32), bytes([2] * 32)
TEXT = "config=a\nkernels=b\n"


@pytest.mark.parametrize(
    ("own", "theirs", "fitting", "other_files"),
    [
        (ONE, {"profile": ONE}, True, False),
        (ONE, {"profile": OTHER}, False, True),
        (ONE, {}, True, False),
        (None, {"profile": OTHER}, True, False),
        (ONE, {"profile": ONE, "vocabulary_digest": OTHER}, False, True),
        (ONE, {"profile": ONE, "profile_text": "config=c\nkernels=b\n"}, False, True),
        (ONE, {"profile": ONE, "profile_text": "engine=torch\nconfig=c\n"}, False, False),
        (ONE, {"profile": OTHER, "name": "another"}, False, False),
    ],
)
def test_layers_of_other_files(own: bytes | None, theirs: dict[str, Any], fitting: bool, other_files: bool) -> None:
    """Nodes of version 0.3.0 do not identify their weights."""
    head, stage = replace(holds(0, 4, text=TEXT), profile=own), replace(holds(4, 16, text=TEXT), **theirs)
    assert (fits(head, stage, None), of_other_files(head, stage)) == (fitting, other_files)


def test_file_mismatch_suggests_a_command() -> None:
    assert "`dsdp models --remove acme/tiny`" in about_other_files("acme/tiny:q4", ["one"])
    assert "--remove" not in about_other_files("folder", ["one"]), "a local folder cannot be downloaded again"
