"""Authorization and file names of weights from peers (spec/weights.md)."""

from pathlib import PurePosixPath, PureWindowsPath

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dsdproto._weights import has_valid_names, may_fetch_weights
from dsdproto.registry import Role
from dsdproto.wire.messages import Manifest, ManifestEntry


def is_valid(*names):
    files = tuple(ManifestEntry(name=name, size=1, digest=bytes(32), chunks=bytes(32)) for name in names)
    return has_valid_names(Manifest(model="my", files=files))


@pytest.mark.parametrize(
    ("certified", "target", "draft"),
    [
        (None, True, True),
        ({Role.VERIFIER}, True, False),
        ({Role.STAGE}, True, False),
        ({Role.DRAFTER}, False, True),
        ({Role.DRAFTER, Role.CLIENT}, False, True),
        ({Role.DRAFTER, Role.VERIFIER}, True, True),
        ({Role.CLIENT, Role.LEADER, Role.VOTER}, False, False),
        (set(), False, False),
    ],
)
def test_roles_decide_who_gets_weights(certified, target, draft):
    assert may_fetch_weights(certified, target=True) is target
    assert may_fetch_weights(certified, target=False) is draft


def test_only_distinct_data_files_are_valid():
    assert is_valid("config.json", "Q4_K_M/a-00001-of-00002.gguf", "model.safetensors", "templates/tools.jinja")
    assert not is_valid("config.json", "Config.json")
    for name in ("", "../a.json", "/a.json", "a\\b.json", "c:a.json", "NUL.json", "a.json\n", "a.py", "model.bin"):
        assert not is_valid(name), name


@settings(deadline=None, derandomize=True)
@given(st.lists(st.sampled_from(["a", "a/", ".", "..", "/", "\\", "c:"]), max_size=5))
def test_valid_names_stay_in_the_folder(pieces):
    name = "".join(pieces) + "a.json"
    escapes = any(path.anchor or ".." in path.parts for path in (PurePosixPath(name), PureWindowsPath(name)))
    assert not (escapes and is_valid(name))
