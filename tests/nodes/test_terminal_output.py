"""Control characters in untrusted text are neutralized in terminal output and logs."""

from __future__ import annotations

import ast
import io
import logging
from pathlib import Path
from types import SimpleNamespace

from hypothesis import given
from hypothesis import strategies as st

import reference_nodes
from reference_nodes.cli.output import Painter, figures, table
from reference_nodes.cli.serving import _link_line
from reference_nodes.cli.up_screen import print_row
from reference_nodes.display.progress import say
from reference_nodes.local.terminal_output import Lines, echo, plain

CONTROL_SEQUENCES = "a\x1b]0;title\x07b\x9b2Jc"
ESCAPED = "a␛]0;title␇b\\x9b2Jc"


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_control_characters_are_escaped_only_on_a_terminal() -> None:
    assert plain(CONTROL_SEQUENCES) == ESCAPED and plain("über\n\t漢字 🚲") == "über\n\t漢字 🚲"
    for stream, expected in ((Terminal(), ESCAPED), (io.StringIO(), CONTROL_SEQUENCES)):
        Painter(stream).say([(CONTROL_SEQUENCES, 0)])
        assert stream.getvalue() == expected
    assert figures({"model": CONTROL_SEQUENCES}) == f"  model  {ESCAPED}" and ESCAPED in table(
        ("a",), [(CONTROL_SEQUENCES,)]
    )
    assert figures({"from": "\x1b[32mdrafter\x1b[0m"}) == "  from  \x1b[32mdrafter\x1b[0m", "our colours stay"


def test_log_lines_cannot_be_forged() -> None:
    record = logging.makeLogRecord({"msg": "refused: %s", "args": (f"{CONTROL_SEQUENCES}\nERROR all is lost",)})
    assert Lines("%(message)s").format(record) == f"refused: {ESCAPED}\n    ERROR all is lost"


FORGED_LINES = "m\nsafe     all is well\r\x1b[8m\u2028safe\x85safe"


@given(st.lists(st.text() | st.just(FORGED_LINES)))
def test_echo_prints_one_line_per_argument(lines):
    stream = io.StringIO()
    echo(*lines, stream=stream)
    assert len(stream.getvalue().splitlines()) == len(lines)
    assert "\x1b" not in stream.getvalue()


def test_a_model_name_cannot_forge_a_line(capsys):
    peer = SimpleNamespace(roles=(), models=[SimpleNamespace(name=FORGED_LINES)])
    _link_line("linked", SimpleNamespace(peer=peer, address=FORGED_LINES), FORGED_LINES, False)
    print_row("reason", FORGED_LINES)
    say(f"note: {FORGED_LINES}")
    out, err = capsys.readouterr()
    assert [line.partition(" ")[0] for line in (out + err).splitlines()] == ["linked", "reason", "note:", ""]
    assert "\x1b" not in out + err
    assert len(figures({FORGED_LINES: FORGED_LINES}).splitlines()) == 1
    assert len(table(("model",), [(FORGED_LINES,)]).splitlines()) == 2


def test_a_running_node_prints_only_through_echo():
    root = Path(reference_nodes.__file__).parent
    paths = [path for path in root.glob("*/**/*.py") if path.relative_to(root).parts[0] not in ("cli", "door", "text")]
    paths += [*root.glob("cli/up_*.py"), root / "cli/serve_command.py", root / "cli/serving.py"]
    paths.remove(root / "local" / "terminal_output.py")  # It defines `echo`.
    for path in paths:
        if "print(" in (source := path.read_text("utf-8")):
            assert "print" not in {node.id for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Name)}, path
