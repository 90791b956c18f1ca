"""The CLI: argument parsing, error messages and output formatting."""

from __future__ import annotations

import argparse
import io
import json
import logging
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from dsdproto.registry import Finish, Role
from dsdproto.wire.messages import DrafterEntry, Stats
from dsdpsystem._install import install_command
from reference_nodes.cli import local, options
from reference_nodes.cli.local import Wire, cores_each, draft_names, members_for, usual_drafters
from reference_nodes.cli.main import COMMANDS, main, make_parser, show_anything
from reference_nodes.cli.options import sampling_of
from reference_nodes.cli.output import RESET, Painter, colours_wanted, figures, table
from reference_nodes.cli.packages import missing_text
from reference_nodes.cli.processes import tail
from reference_nodes.display.progress import Progress, print_if_quiet, say
from reference_nodes.errors import UsageError
from reference_nodes.local.terminal_output import begin_log
from reference_nodes.text.prompt_files import Prompt, read_prompts
from reference_nodes.text.response.session_stats import Generation, drafter_list, summary
from reference_nodes.text.vocabulary import Vocabulary

TEST_MODEL = "tm-1:v=512,s=7"


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    return tmp_path / "home"


def parser_exit_code(*argv: str) -> int:
    """Return argparse's exit code."""
    with pytest.raises(SystemExit) as caught:
        main(argv)
    return int(caught.value.code or 0)


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_missing_model_is_a_one_line_error_everywhere(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["models", "nope", "--json"]) == 1
    assert json.loads(capsys.readouterr().out)["error"]["code"] == "ModelError"
    config = json.dumps({"roles": ["verifier"], "target": "nope", "plain_loopback": True})
    command = [sys.executable, "-m", "reference_nodes.node", "--config", config]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 1 and "'nope' is neither a known model" in result.stderr
    assert len(result.stderr.splitlines()) == 1


# ---------------------------------------------------------------- parsing


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_explains_itself_with_examples(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert parser_exit_code(command, "--help") == 0
    text = capsys.readouterr().out
    assert "examples:" in text
    assert f"dsdp {command}" in text.split("examples:")[1]


@pytest.mark.parametrize("command", ["up", "serve", "run", "chat"])
def test_long_help_starts_with_everyday_options(command, capsys) -> None:
    assert parser_exit_code(command, "--help") == 0
    first, _, rest = capsys.readouterr().out.partition("\noptions:\n")[2].partition("\n\n")
    assert "--model" in first and first.count("\n  -") <= 10 and "\nnetworking:\n  --" in rest


def test_the_overview_names_every_command(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    assert parser_exit_code("--help") == 0
    text = capsys.readouterr().out
    assert all(text.count(f"\n  {name} ") == 1 for name in COMMANDS)
    assert "\neveryday commands:\n  up " in text and max(map(len, text.splitlines())) <= 80
    assert "NO_COLOR" in text and "DSDP_HOME" in text


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["dance"], "invalid choice: 'dance'"),
        (["run", "hello", "--peer", "nowhere"], "use HOST:PORT"),
        (["run", "hello", "--peer", "::1:80"], "use HOST:PORT, [IPV6]:PORT"),
        (["run", "hello", "--peer", "host:70000"], "must be in 1..65535"),
        (["run", "hello", "--max-tokens", "0"], "at least 1"),
        (["run", "hello", "--seed", "-1"], "at least 0"),
        (["run", "hello", "--top-k", "many"], "not a whole number"),
        (["serve", "--roles", "leader,king"], "'king' is not a valid role; choose from: leader, drafter, verifier"),
        (["serve"], "--roles"),
        (["serve", "--roles", "leader", "--port", "65536"], "at most 65535"),
        (["demo", "--prompt", "a", "--prompts", "b"], "not allowed with"),
        (["bench"], "WHAT"),
    ],
)
def test_a_wrong_command_line_is_refused_with_the_reason(
    argv: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert parser_exit_code(*argv) == 2
    assert message in capsys.readouterr().err


def test_addresses_of_both_families_pass() -> None:
    assert options.address("192.168.1.5:7171") == "192.168.1.5:7171"
    assert options.address("[fe80::1%eth0]:7171") == "[fe80::1%eth0]:7171"


def test_roles_come_in_registry_order() -> None:
    assert options.roles("verifier,leader,leader") == (Role.LEADER, Role.VERIFIER)


def test_sampling_becomes_integers() -> None:
    args = make_parser().parse_args(["run", "x", "-t", "0.8", "--top-p", "0.5", "--top-k", "40"])
    sampling = sampling_of(args)
    assert (sampling.temperature_q16, sampling.top_p_q16, sampling.top_k) == (52429, 32768, 40)


# ---------------------------------------------------------------- errors


@pytest.mark.parametrize(
    ("argv", "code", "message"),
    [
        (["serve", "--roles", "drafter", "--no-mdns"], 1, "`dsdp join TOKEN`"),
        (["serve", "--roles", "verifier"], 2, "needs --model"),
        (["serve", "--roles", "leader", "--no-mdns"], 1, "`dsdp init`"),
        (["run", "hello", "--no-mdns"], 1, "is not in a cluster yet"),
        (["run", ""], 2, "the prompt is empty"),
        (["run", "hello", "--top-p", "0"], 2, "top_p = 0.0: must be above 0 and at most 1"),
        (["token"], 1, "Tokens are issued on the machine that created the cluster"),
        (["join", "dsdp-join-1-abc"], 1, "Copy it again"),
        (["status", "--no-mdns"], 1, "`dsdp up` starts a cluster here"),
        (["pull", "gpt-9"], 1, "no model 'gpt-9' to pull; known: smollm2"),
        (["demo", "--model", "nonsense"], 1, "neither a known model nor an existing path"),
        (["demo", "--model", TEST_MODEL, "--drafters", ","], 2, "give a number, or names"),
        (["demo", "--model", TEST_MODEL, "--temperature", "-1"], 2, "temperature = -1.0"),
        (["demo", "--model", "tm-1:v=3", "--drafters", "0"], 1, "must be in 8.."),
        (["bench", "speed", "--prompts", "none.jsonl"], 2, "cannot read prompts from none.jsonl"),
    ],
)
def test_errors_are_one_line_with_a_remedy(
    argv: list[str], code: int, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(argv) == code
    captured = capsys.readouterr()
    lines = captured.err.strip().splitlines()
    assert message in lines[-1]
    assert lines[-1].startswith(f"dsdp {argv[0]}: ")
    assert "Traceback" not in captured.err


HIDE = "import sys; sys.modules.update(dict.fromkeys({!r})); from reference_nodes.cli.main import main; "


def without(packages: list[str], *words: str) -> subprocess.CompletedProcess[str]:
    """Run a command as if these packages were not installed."""
    code = HIDE.format(packages) + f"sys.exit(main({list(words)!r}))"
    return subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)


def test_a_missing_package_is_one_line_with_what_to_install() -> None:
    result = without(["trio", "zeroconf", "platformdirs", "ifaddr"], "--help")
    assert result.returncode == 0 and "a cluster of two machines" in result.stdout
    assert install_command() in result.stderr
    result = without(["trio"], "status")
    assert result.returncode == 1
    assert result.stderr == f"dsdp status: trio is not installed: {install_command()}\n"
    assert "pip install -e " in (missing_text("dsdplab.cli") or "")
    assert "dsdpsystem was added after this checkout was installed: " in without(["dsdpsystem"], "status").stderr


def test_the_version_needs_no_packages() -> None:
    """This keeps it fast, because imports dominate startup time."""
    code = "import sys; sys.argv = ['dsdp', '--version']; from reference_nodes.cli.main import main\ntry: main()\n"
    code += "except SystemExit: print({'trio', 'numpy', 'cryptography', 'platformdirs'} & {*sys.modules})"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert result.stdout.startswith("dsdp ") and result.stdout.endswith("\nset()\n")


def test_an_unknown_option_shows_the_commands_own_usage(capsys: pytest.CaptureFixture[str]) -> None:
    assert parser_exit_code("run", "hi", "--colour") == 2
    message = capsys.readouterr().err
    assert message.startswith("usage: dsdp run") and "unrecognized arguments: --colour" in message


@pytest.mark.parametrize("wrong", ["-1", "nan", "inf", "soon"])
def test_invalid_duration_is_rejected(wrong: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert parser_exit_code("run", "hi", f"--wait={wrong}") == 2
    assert "use a number of seconds, 0 or more" in capsys.readouterr().err


def test_unencodable_characters_are_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONIOENCODING", "ascii")
    out = io.TextIOWrapper(io.BytesIO(), "ascii")
    show_anything(out)
    out.write("a 🦙 b")
    out.flush()
    assert out.buffer.getvalue() == b"a ? b"
    monkeypatch.delenv("PYTHONIOENCODING")
    show_anything(out)
    out.write("🦙")
    out.flush()
    assert out.buffer.getvalue() == b"a ? b" + "🦙".encode()


def test_with_json_an_error_is_json_too(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["token", "--json"]) == 1
    assert json.loads(capsys.readouterr().out)["error"]["code"] == "no-cluster"


def test_ctrl_c_ends_quietly(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    def interrupted(*args: object, **options: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("dsdpmodels.files.models_store.pull", interrupted)
    assert main(["pull", "smollm2"]) == 130
    assert capsys.readouterr().err.strip() == "interrupted"
    monkeypatch.setattr("reference_nodes.cli.main.indented", interrupted)  # while reporting that there is no cluster
    assert main(["token"]) == 130
    assert capsys.readouterr().err.strip() == "interrupted"


# ---------------------------------------------------------------- init


def test_init_makes_a_cluster_once(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["init", "--name", "lab", "--json"]) == 0
    made = json.loads(capsys.readouterr().out)
    assert made["name"] == "lab"
    assert Path(made["identity"]) == home / "nodes" / "default"
    assert (home / "nodes" / "client" / "node.key").exists()
    assert main(["init"]) == 1
    assert "nothing was changed" in capsys.readouterr().err


def test_status_shows_the_client_identity(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["init", "--json"]) == 0
    cluster = json.loads(capsys.readouterr().out)["cluster"]
    assert main(["status", "--no-mdns", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["identity"]["cluster"], found["identity"]["name"], found["nodes"]) == (cluster, "client", [])


def test_status_of_a_node_that_is_not_there_fails(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["init", "--json"]) == 0
    # Port 1 on loopback: nothing listens there, so the system refuses at once.
    assert main(["status", "--peer", "127.0.0.1:1", "--json"]) == 1
    found = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert found["nodes"][0]["error"]["code"] == "refused"


# ---------------------------------------------------------------- prompts and texts


def test_prompts_are_read_up_to_the_limit(tmp_path: Path) -> None:
    file = tmp_path / "p.jsonl"
    file.write_text('{"prompt": "one"}\n\n{"prompt": "two", "id": 3}\n')
    assert read_prompts(file) == [Prompt("one"), Prompt("two")]
    assert read_prompts(file, 1) == [Prompt("one")]


@pytest.mark.parametrize("line", ["[1]", '{"answer": "?"}', '{"prompt": 3}', '{"prompt": ""}', "text"])
def test_invalid_prompt_line_is_reported(tmp_path: Path, line: str) -> None:
    file = tmp_path / "p.jsonl"
    file.write_text('{"prompt": "one"}\n' + line + "\n")
    with pytest.raises(UsageError, match="line 2: expected"):
        read_prompts(file)


def test_a_file_without_prompts_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "p.jsonl"
    file.write_text("\n")
    with pytest.raises(UsageError, match="holds no prompts"):
        read_prompts(file)


def test_tm1_text_is_token_ids() -> None:
    vocabulary = Vocabulary(f"{TEST_MODEL},a=1")
    assert (vocabulary.name, vocabulary.size) == (TEST_MODEL, 512)
    ids = vocabulary.encode(Prompt("ab"))
    assert ids == [4 + 97, 4 + 98]
    stream = vocabulary.stream()
    assert stream.push([7]) + stream.push([]) + stream.push([8, 9]) + stream.finish() == "7 8 9"
    assert vocabulary.decode([7, 8]) == "7 8"


def test_a_drafter_has_no_text_of_its_own() -> None:
    with pytest.raises(UsageError, match="only a draft model"):
        Vocabulary("ngram")


# ---------------------------------------------------------------- draft models


@pytest.mark.parametrize(
    ("text", "model", "names"),
    [
        ("0", TEST_MODEL, []),
        ("2", "smollm2", ["smollm2:q4", "ngram"]),
        ("4", "smollm2", ["smollm2:q4", "ngram", "ngram:3-1", "smollm2:q4"]),
        ("1", "some/model.gguf", ["ngram"]),
        ("ngram, smollm2-draft", "smollm2", ["ngram", "smollm2-draft"]),
        ("tm-1:v=512,s=7,a=52429,d=1,ngram", TEST_MODEL, ["tm-1:v=512,s=7,a=52429,d=1", "ngram"]),
    ],
)
def test_drafters_are_a_number_or_names(text: str, model: str, names: list[str]) -> None:
    assert draft_names(text, model) == names


def test_the_usual_drafters_are_the_same_before_the_model_is_fetched(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A first `dsdp demo` chooses them, and then fetches the target."""
    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    assert draft_names("2", "smollm2") == ["smollm2:q4", "ngram"]


def test_tm1_drafters_draft_for_their_target() -> None:
    assert usual_drafters("tm-1:v=512,s=7,a=5")[0] == "tm-1:v=512,s=7,a=52429,d=1"
    assert usual_drafters("tm-1")[0] == "tm-1:a=52429,d=1"
    assert "smollm2:q4" in usual_drafters("smollm2")
    assert usual_drafters("smollm2:q4")[0] == "ngram"  # its four-bit copy would be no cheaper


def test_models_on_one_machine_share_its_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local, "usual_threads", lambda: 8)
    assert cores_each(members_for("smollm2", ["smollm2:q4", "ngram"])) == ("--threads", "4")
    assert cores_each(members_for("smollm2", ["smollm2:q4"] * 9)) == ("--threads", "1")
    assert cores_each(members_for("smollm2", ["ngram", "ngram:3-1"])) == ()


@pytest.mark.parametrize("drafter, threads", [("ngram", None), ("smollm2:q4", None)])
def test_the_target_may_use_every_core(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, drafter: str, threads: str | None
) -> None:
    found: list[dict[str, str]] = []

    async def open_process(command: list[str], *, env: dict[str, str], **more: object) -> None:
        found.append(env)
        raise InterruptedError

    async def start() -> None:
        drafters = members_for("smollm2", [drafter])
        try:
            async with local.open_local("smollm2", drafters, print, logs=tmp_path, mdns=False):
                raise AssertionError("it has no processes")
        except* InterruptedError:
            pass

    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setattr(trio.lowlevel, "open_process", open_process)
    trio.run(start)
    assert [env.get("OMP_NUM_THREADS") for env in found] == [threads]


# ---------------------------------------------------------------- output


@pytest.mark.parametrize(
    ("environment", "terminal", "wanted"),
    [
        ({}, True, True),
        ({}, False, False),
        ({"NO_COLOR": "1"}, True, False),
        ({"NO_COLOR": "", "TERM": "xterm"}, True, True),
        ({"TERM": "dumb"}, True, False),
        ({"FORCE_COLOR": "1"}, False, True),
        ({"FORCE_COLOR": "1", "NO_COLOR": "1"}, True, False),
    ],
)
def test_colours_only_where_they_are_wanted(environment: dict[str, str], terminal: bool, wanted: bool) -> None:
    assert colours_wanted(Terminal() if terminal else io.StringIO(), environment) is wanted


def test_text_is_coloured_by_who_proposed_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.setenv("FORCE_COLOR", "1")
    out = io.StringIO()
    Painter(out).say([("11", 0), (" 12", 1), (" 13", 2)])
    plain, first, second = out.getvalue().split(" 1")
    assert plain == "11\x1b[32m"
    assert first == f"2{RESET}\x1b[36m"
    assert second == f"3{RESET}"


def test_progress_is_a_bar_on_a_terminal_and_lines_elsewhere() -> None:
    screen, file = Terminal(), io.StringIO()
    for stream in (screen, file):
        progress = Progress(stream=stream)
        progress("downloading", 0, 20_000_000)
        progress("downloading", 20_000_000, 20_000_000)
        progress("checking", 0, 1)
        progress.finish()
    assert file.getvalue() == "downloading ...\nchecking ...\n"
    assert "####| 20.0M/20.0MB" in screen.getvalue()
    assert screen.getvalue().endswith("\n")


@pytest.mark.parametrize(
    ("stage", "total", "text"),
    [
        ("downloading", 2_109_953, "2.11M/2.11MB"),
        ("downloading", 700, "700/700B"),
        ("converting", 272, "272/272 tensors"),
    ],
)
def test_progress_has_a_unit(stage, total, text):
    Progress(stream=(screen := Terminal()))(stage, total, total)
    assert text in screen.getvalue()


def test_messages_and_logs_start_below_a_progress_bar(monkeypatch):
    monkeypatch.setattr("sys.stderr", screen := Terminal())
    monkeypatch.setattr(logging.root, "handlers", [])
    begin_log(logging.root.level, "%(message)s")
    progress = Progress()
    for report in (say, logging.root.critical):
        progress("downloading", 2, 2)
        report("message")
    progress.finish()
    assert screen.getvalue().split("\n")[1::2] == ["message", "message"] and screen.getvalue().count("\n") == 4


def test_long_stage_logs_periodic_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [1000.0]
    monkeypatch.setattr("reference_nodes.display.progress.time", SimpleNamespace(monotonic=lambda: now[0]))
    log = io.StringIO()
    progress = Progress(stream=log)
    for step in range(41):
        progress("downloading", 100_000_000 * step, 4_000_000_000)
        now[0] += 1
    assert log.getvalue().splitlines() == [
        "downloading ...", "downloading:  38% 1.50G/4.00GB [00:15<00:25]",
        "downloading:  75% 3.00G/4.00GB [00:30<00:10]"
    ]  # fmt: skip


def test_periodic_logs_do_not_interrupt_a_progress_bar(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    now = [1000.0]
    monkeypatch.setattr("reference_nodes.display.progress.time", SimpleNamespace(monotonic=lambda: now[0]))
    progress = Progress(stream=io.StringIO())
    for seconds in (1, 9, 11):
        progress("downloading", 1, 2)
        now[0] += seconds
        print_if_quiet(f"{seconds} s")
    print_if_quiet("and again")
    assert capsys.readouterr().err == "11 s\n"


def test_figures_and_tables_line_up() -> None:
    assert figures({"a": 1, "long": "x"}) == "  a     1\n  long  x"
    assert table(("name", "n"), [("a", 10), ("bcdef", 2)]) == "name    n\na      10\nbcdef   2"


def test_the_tail_of_a_log_is_short(tmp_path: Path) -> None:
    log = tmp_path / "x.log"
    log.write_text("".join(f"{n}\n" for n in range(50)))
    assert tail(log).splitlines()[0] == "  | 38" and tail(log).splitlines()[-1] == "  | 49"
    assert "cannot be read" in tail(tmp_path / "none.log")


# ---------------------------------------------------------------- statistics


def generation(tokens: int, rounds: int, drafted: int, accepted: int) -> Generation:
    node = bytes(32)
    return Generation(
        tokens=list(range(tokens)),
        origins=bytearray([1] * accepted + [0] * (tokens - accepted)),
        drafters={1: DrafterEntry(number=1, node_id=node, model="d")},
        finish=Finish.LENGTH,
        stats=Stats(rounds=rounds, drafted=drafted, verified=drafted, accepted=accepted, waste=(1, 0, 2)),
        seconds=2.0,
    )


def test_the_summary_counts_over_all_streams() -> None:
    found = summary([generation(10, 4, 12, 6), generation(6, 4, 4, 2)])
    assert (found["tokens"], found["rounds"], found["drafted"], found["accepted"]) == (16, 8, 16, 8)
    assert found["acceptance_rate"] == 0.5
    assert found["mean_acceptance_length"] == 2.0
    assert found["target_forwards_per_token"] == 0.5
    assert sum(found["waste"].values()) == 6 and len(found["waste"]) == 2


def test_empty_summary_does_not_divide_by_zero() -> None:
    found = summary([])
    assert (found["tokens"], found["acceptance_rate"], found["mean_acceptance_length"]) == (0, None, None)


def test_drafters_are_listed_by_node_with_their_share() -> None:
    found = drafter_list([generation(10, 4, 12, 6), generation(6, 4, 4, 2)])
    assert [(row["model"], row["committed"]) for row in found] == [("d", 8)]
    assert generation(10, 4, 12, 6).by_drafter == {0: 4, 1: 6}
    assert generation(10, 4, 12, 6).rate == 5.0


def test_wire_bytes_count_only_open_links() -> None:
    before = Wire({"draft": {1: 100, 2: 50}, "verify": {}})
    after = Wire({"draft": {1: 180, 3: 30}, "verify": {}})
    assert after.since(before, "draft") == 110


def test_namespace_of_every_command_has_its_function() -> None:
    args = make_parser().parse_args(["bench", "wire"])
    assert isinstance(args, argparse.Namespace) and callable(args.run)
    assert sys.modules["dsdplab.cli.bench_command"]._wire is args.run
