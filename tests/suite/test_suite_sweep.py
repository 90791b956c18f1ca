"""The mutation sweep: the mutations that it generates, and its output files."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

import pytest

from conformance.mutants import sweep
from conformance.mutants._mutation_sites import places, source_of

MODULES = ("dsdproto.wire.frames", "dsdproto.commit.ledger", "dsdproto.roles.readers")


@pytest.mark.parametrize("module", MODULES)
def test_each_mutation_is_distinct_and_compiles(module: str) -> None:
    source, found = source_of(module), places(module)
    assert len({(site.patch.old, site.patch.new) for site in found}) == len(found) > 4
    for site in found:
        broken = site.patch.applied(source)
        assert broken != source and 1 <= site.line <= source.count("\n")
        compile(broken, site.name, "exec")


def test_every_mutation_kind_is_generated() -> None:
    kinds = Counter(site.kind for module in (*MODULES, "dsdproto.roles.voter") for site in places(module))
    assert set(kinds) == {"check", "bound", "field", "number"} and sum(kinds.values()) > 60


@pytest.mark.slow
def test_finished_sites_are_not_rerun(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Test one mutation site with the level 1 vectors. The second run has one site fewer."""
    path = tmp_path / "found.jsonl"
    site = next(each for each in places(MODULES[0]) if each.kind == "bound" and each.function.endswith("_frames"))
    monkeypatch.setattr(sweep, "drawn", lambda *_: [site])
    monkeypatch.setattr("sys.argv", ["sweep", str(path), "--vectors", "--seconds", "0", "--jobs", "1"])
    assert sweep.main() == 0
    (found,) = map(json.loads, path.read_text("utf-8").splitlines())
    assert found["killers"] and all(case.startswith("frame/") for case in found["killers"]) and not found["trouble"]
    assert "0 mutants tried, 1 left" in capsys.readouterr().err
    assert sweep.main() == 0
    assert "1 mutants tried, 0 left" in capsys.readouterr().err
