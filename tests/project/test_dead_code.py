"""The dead-code check of `make lint`."""

from tests.project.dead_code import unused

SOURCE = """
USED, UNUSED = 1, 2
def documented(): return USED
def forgotten(): ...
@register("case")
def registered(): ...
class Kept:
    field: int
    @property
    def stale(self): ...
Kept()
"""


def test_unused_definitions_are_found(tmp_path) -> None:
    (tmp_path / "package").mkdir()
    (tmp_path / "package" / "module.py").write_text(SOURCE)
    found = unused(tmp_path, ["package"], {"documented"})
    assert sorted(line.rpartition(" ")[2] for line in found) == ["UNUSED", "forgotten", "stale"]
