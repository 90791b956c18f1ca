"""What others say on terminals and in logs is shown, not obeyed."""

from __future__ import annotations

import io
import logging

from reference_nodes.cli.output import Painter, figures, table
from reference_nodes.plain import Lines, plain

RENAMED = "a\x1b]0;title\x07b\x9b2Jc"
SHOWN = "a␛]0;title␇b\\x9b2Jc"


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_a_terminal_gets_pictures_and_a_file_the_text() -> None:
    assert plain(RENAMED) == SHOWN and plain("über\n\t漢字 🚲") == "über\n\t漢字 🚲"
    for stream, right in ((Terminal(), SHOWN), (io.StringIO(), RENAMED)):
        Painter(stream).say([(RENAMED, 0)])
        assert stream.getvalue() == right
    assert figures({"model": RENAMED}) == f"  model  {SHOWN}" and SHOWN in table(("a",), [(RENAMED,)])
    assert figures({"from": "\x1b[32mdrafter\x1b[0m"}) == "  from  \x1b[32mdrafter\x1b[0m", "our colours stay"


def test_nobody_writes_lines_of_the_log() -> None:
    record = logging.makeLogRecord({"msg": "refused: %s", "args": (f"{RENAMED}\nERROR all is lost",)})
    assert Lines("%(message)s").format(record) == f"refused: {SHOWN}\n    ERROR all is lost"
