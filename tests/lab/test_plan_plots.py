"""The planning simulator's plots: their contents, output files and errors."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import pytest

from dsdplab.simulator.plan import ScenarioError
from dsdplab.simulator.plan.axes import Axis
from dsdplab.simulator.plan.plots import over as plot_sweep
from dsdplab.simulator.plan.plots_runs import courses, curve_of, distributions, mean_of, pooled, waste
from dsdplab.simulator.plan.results import Point, Results, Run
from dsdplab.simulator.plan.sketch import Sketch
from dsdplab.simulator.plan.sources import joined, of_results, only, read_source
from dsdplab.simulator.plan.style import MOST_LINES, add_legend, save, styled
from reference_nodes.cli.main import main

pytestmark = pytest.mark.slow

pytest.importorskip("matplotlib", reason="figures need matplotlib (extra `plots`)")

WINDOWS = ('{kind="static", size=4}', '{kind="adaptive"}')
SMALL = """
duration = 2.0
device.gpu = {kind = "affine", base = 0.03}
device.cpu = {kind = "affine", base = 0.005}
group = [
    {name = "target", count = 1, roles = ["leader", "verifier"], device = "gpu"},
    {name = "edge", count = 1, roles = ["client", "drafter"], device = "cpu"},
]
link = [{between = ["edge", "target"], rtt = 0.01}]
workload = {kind = "closed", clients = 1, prompt = 8, output = 9}
acceptance.default = {kind = "iid", rates = [0.8]}
slo = {ttft = 0.5, tpot = 0.2}
"""


def quantile_sketch(*values: float) -> dict[str, Any]:
    made = Sketch()
    for value in values:
        made.add(value)
    return made.as_json()


def make_metrics(speed: float = 50.0, late: float = 0.1, series: list[float] | None = None) -> dict[str, Any]:
    made = {
        "throughput": {"tokens_per_second": speed},
        "latency": {name: quantile_sketch(0.1, 0.2, 0.3, 0.4) for name in ("ttft", "tpot", "itl", "e2e")},
        "speculation": {"acceptance_of_drafted": 0.6, "waste": {"wrong": 0.4 - late, "late": late, "stale": 0.0}},
    }
    if series is not None:
        names = ("tokens_per_second", "open", "ttft", "tpot", "done")
        made["series"] = {"width": 2.0} | {name: [1.0, None, *series] for name in names}
    return made


def sweep_results(rtts: tuple[str, ...] = ("0.0", "0.05", "0.1"), windows: tuple[str, ...] = WINDOWS) -> Results:
    """Two seeds at each point; speed 100 + 10 n at the n-th round-trip time, plus 1 for the second seed."""
    points = tuple(
        Point(
            {"link.rtt": rtt, "window": window},
            [Run(seed, "d", make_metrics(100.0 + 10.0 * n + seed)) for seed in (0, 1)],
        )
        for n, rtt in enumerate(rtts)
        for window in windows
    )
    return Results("made", (), (Axis("link.rtt", rtts), Axis("window", windows)), points, "source")


@pytest.fixture(autouse=True)
def style() -> Any:
    with styled():
        yield


def legend_labels(figure: Any) -> list[str]:
    return [text.get_text() for legend in figure.legends for text in legend.get_texts()]


# ---------------------------------------------------------------- over a parameter


def test_sweep_plot_has_a_line_per_combination_and_a_confidence_band() -> None:
    figure = plot_sweep(sweep_results())
    left, right = figure.axes
    assert [line.get_label() for line in left.lines] == ["static, size=4", "adaptive"] == legend_labels(figure)
    assert list(left.lines[0].get_xdata()) == [0.0, 0.05, 0.1]
    assert list(left.lines[0].get_ydata()) == pytest.approx([100.5, 110.5, 120.5])
    assert (left.get_xlabel(), left.get_ylabel()) == ("round trip (s)", "tokens per second")
    assert right.get_ylabel() == "time per further token, mean (ms)"
    # sd of two seeds one apart is sqrt(1/2), over sqrt(2), times Student's t(1).
    band = left.collections[0].get_paths()[0].vertices[:, 1]
    assert band.max() == pytest.approx(120.5 + 12.706 / 2) and band.min() == pytest.approx(100.5 - 12.706 / 2)
    assert left.get_ylim()[0] == 0.0 and left.get_ylim()[1] > band.max()
    assert len({(line.get_color(), line.get_marker(), line.get_linestyle()) for line in left.lines}) == 2


def test_best_points_get_a_ring_the_smallest_latency_and_the_largest_throughput() -> None:
    left, right = plot_sweep(sweep_results(), best=True).axes
    for axis, best in ((left, max), (right, min)):
        rings = [line for line in axis.lines if line.get_fillstyle() == "none"]
        lines = [line for line in axis.lines if line not in rings]
        assert [list(ring.get_ydata()) for ring in rings] == [[best(line.get_ydata())] for line in lines]
    assert legend_labels(plot_sweep(sweep_results(), best=True)) == legend_labels(plot_sweep(sweep_results()))


def test_categorical_axis_has_points_and_no_lines() -> None:
    (axis,) = plot_sweep(sweep_results(), ["throughput.tokens_per_second"], "window").axes
    assert [tick.get_text() for tick in axis.get_xticklabels()] == ["static,\nsize=4", "adaptive"]
    assert len(axis.containers) == 3 and all(line.get_linestyle() == "None" for line in axis.lines)


def test_wide_parameters_get_a_logarithmic_axis() -> None:
    assert plot_sweep(sweep_results(("0.001", "0.01", "0.1"))).axes[0].get_xscale() == "log"
    assert plot_sweep(sweep_results()).axes[0].get_xscale() == "linear"


def test_invalid_sweep_plot_is_rejected() -> None:
    with pytest.raises(ScenarioError, match=r"window\.size was not swept, .*; swept keys: link\.rtt, window"):
        plot_sweep(sweep_results(), x="window.size")
    with pytest.raises(ScenarioError, match=r"did you mean 'latency\.tpot\.p99'"):
        plot_sweep(sweep_results(), ["latency.tpot.p9"])
    many = tuple(f"{n}" for n in range(9))
    with pytest.raises(ScenarioError, match="9 lines are too many, at most 8"):
        plot_sweep(sweep_results(many), x="window")
    with pytest.raises(ScenarioError, match="nothing was swept"):
        plot_sweep(only(sweep_results(), ["link.rtt=0", "window=adaptive"]))


def test_only_picks_points_by_value_or_short_name() -> None:
    found = only(sweep_results(), ["link.rtt=0.050"])
    assert [axis.key for axis in found.axes] == ["window"]
    assert [point.at for point in found.points] == [{"window": window} for window in WINDOWS]
    assert list(of_results(only(sweep_results(), ["window=static, size=4"])).runs) == ["rtt 0.0", "rtt 0.05", "rtt 0.1"]
    with pytest.raises(ScenarioError, match=r"link\.rtt took 0\.0, 0\.05, 0\.1"):
        only(sweep_results(), ["link.rtt=0.2"])
    with pytest.raises(ScenarioError, match=r"swept was link\.rtt, window"):
        only(sweep_results(), ["link.loss=0"])


# ---------------------------------------------------------------- waste


def test_waste_is_a_stack_of_shares_that_fills_the_bar() -> None:
    (axis,) = waste({"one": make_metrics(late=0.1), "two": make_metrics(late=0.3)}).axes
    stacks = {bars.get_label().partition(":")[0]: bars for bars in axis.containers}
    assert list(stacks) == ["accepted", "wrong", "late"]  # nothing was stale
    assert [bar.get_width() for bar in stacks["late"]] == pytest.approx([10.0, 30.0])
    assert [bar.get_x() for bar in stacks["late"]] == pytest.approx([90.0, 70.0])
    assert [tick.get_text() for tick in axis.get_yticklabels()] == ["one", "two"]
    nothing = make_metrics() | {"speculation": {"acceptance_of_drafted": None, "waste": {"late": None}}}
    with pytest.raises(ScenarioError, match="no completed response had draft tokens"):
        waste({"none": nothing})


def test_every_cause_of_the_protocol_has_a_name_in_the_figure() -> None:
    from dsdplab.simulator.plan.plots_runs import CAUSES
    from dsdproto.roles.leader.session import WASTE_CAUSES

    assert set(CAUSES) == {cause.value for cause in WASTE_CAUSES}


def test_seeds_of_a_point_are_taken_together() -> None:
    mean = mean_of([make_metrics(late=0.1, series=[3.0]), make_metrics(late=0.3, series=[5.0, 7.0])])
    assert mean["speculation"]["waste"]["late"] == pytest.approx(0.2)
    assert mean["series"]["tokens_per_second"] == [1.0, None, 4.0, 7.0]
    alone = make_metrics()
    assert mean_of([alone]) is alone


# ---------------------------------------------------------------- distributions


def test_percentiles_of_a_sketch_are_its_quantiles() -> None:
    made = Sketch()
    for value in range(1, 1001):
        made.add(value / 1e3)
    found = made.quantiles()
    assert len(found) == 101 and found[0] == 0.001 and found[-1] == 1.0
    assert found == sorted(found)
    assert all(found[n] == made.quantile(n / 100) for n in range(1, 100))
    assert Sketch().quantiles() == []


def test_curves_are_distribution_functions() -> None:
    assert curve_of([(3.0, 1.0), (1.0, 1.0), (2.0, 2.0)]) == [(1.0, 0.25), (2.0, 0.75), (3.0, 1.0)]
    # A run of three values counts three times as much as one of one.
    both = pooled([quantile_sketch(0.1, 0.1, 0.1), quantile_sketch(0.9)])
    assert max(share for value, share in both if value < 0.5) == pytest.approx(0.75)


def test_distributions_have_a_panel_for_each_latency_and_the_slo() -> None:
    curves = {name: {"ttft": [(0.1, 0.5), (0.3, 1.0)], "e2e": [(20.0, 1.0)]} for name in ("a", "b")}
    figure = distributions(curves, ["ttft", "e2e"], {"ttft": 0.2})
    left, right = figure.axes
    line = left.lines[0]
    assert list(line.get_xdata()) == [100.0, 100.0, 300.0] and list(line.get_ydata()) == [0.0, 0.5, 1.0]
    assert left.get_xlabel() == "TTFT (ms)" and right.get_xlabel() == "end-to-end latency (s)"
    assert list(left.lines[2].get_xdata()) == [200.0, 200.0] and left.texts[0].get_text() == "SLO"
    assert legend_labels(figure) == ["a", "b"] and not right.texts
    with pytest.raises(ScenarioError, match="ttfb has no distribution; there are ttft, tpot, itl, e2e"):
        distributions(curves, ["ttfb"])
    with pytest.raises(ScenarioError, match="tpot: there is no value"):
        distributions(curves)
    with pytest.raises(ScenarioError, match="9 lines are too many"):
        distributions({str(n): curves["a"] for n in range(9)})


# ---------------------------------------------------------------- over time


def test_time_series_points_are_centered_in_their_windows() -> None:
    figure = courses({"run": make_metrics(series=[3.0])})
    speed, _, ttft, tpot = figure.axes
    # The second window has no value.
    assert list(speed.lines[0].get_xdata()) == [1.0, 5.0] and list(speed.lines[0].get_ydata()) == [1.0, 3.0]
    assert list(ttft.lines[0].get_ydata()) == [1e3, 3e3]
    assert speed.get_xlim() == (0.0, 6.0)
    assert (speed.get_xlabel(), tpot.get_xlabel()) == ("", "simulated time (s)")
    with pytest.raises(ScenarioError, match="run it with --set series=1"):
        courses({"run": make_metrics()})
    with pytest.raises(ScenarioError, match="speed has no time series"):
        courses({"run": make_metrics(series=[])}, ["speed"])


# ---------------------------------------------------------------- files


def test_files_are_of_their_kinds_and_the_same_each_time(tmp_path: Path) -> None:
    for turn in ("a", "b"):
        written = save(waste({"one": make_metrics()}, "column"), tmp_path / turn, ("pdf", "svg", "png"))
        assert [path.name for path in written] == [f"{turn}.pdf", f"{turn}.svg", f"{turn}.png"]
    for kind, magic in (("pdf", b"%PDF"), ("svg", b"<?xml"), ("png", b"\x89PNG")):
        body = (tmp_path / f"a.{kind}").read_bytes()
        assert body.startswith(magic) and body == (tmp_path / f"b.{kind}").read_bytes()


def test_legend_breaks_where_names_are_long() -> None:
    figure = plot_sweep(sweep_results())
    figure.legends.clear()
    figure.axes[0].lines[0].set_label("x" * 80)
    add_legend(figure, figure.axes[0])
    assert figure.legends[0]._ncols == 1


def test_sources_are_distinguished(tmp_path: Path) -> None:
    report = make_metrics() | {"settings": {"slo": {"ttft": 0.5, "tpot": 0.0}}}
    (tmp_path / "r.json").write_text(json.dumps(report))
    (tmp_path / "r.csv").write_text("status,ttft,tpot,e2e\ndone,0.2,0.1,1\nfailed,,,\ndone,0.1,,1\n")
    run, rows = (read_source(tmp_path / name) for name in ("r.json", "r.csv"))
    assert list(run.runs) == ["r"] and run.limits == {"ttft": 0.5, "tpot": 0.0}
    assert rows.curves["r"]["ttft"] == [(0.1, 0.5), (0.2, 1.0)] and rows.curves["r"]["tpot"] == [(0.1, 1.0)]
    both = joined([("r.json", run), ("r.csv", rows)])
    assert list(both.curves) == ["r.json", "r.csv"] and list(both.runs) == ["r.json"] and both.limits == {}
    faulty = report | {"faults": {"without": make_metrics(late=0.0)}}
    (tmp_path / "f.json").write_text(json.dumps(faulty))
    assert list(read_source(tmp_path / "f.json").runs) == ["with faults", "without"]


@pytest.mark.parametrize(
    ("name", "text", "complaint"),
    [
        ("a.json", "{", "is not valid JSON"),
        ("a.json", "[]", "neither a report"),
        ("a.json", '{"format": "dsdp-sweep", "v": 9}', "version 9 is not known"),
        ("a.json", '{"latency": {"ttft": {}}, "speculation": {}}', "from an earlier version"),
        ("a.csv", "x,y\n1,2\n", "has no columns status"),
        ("a.csv", "status,ttft,tpot,e2e\ndone,1\n", "line 2"),
        ("a.csv", "status,ttft,tpot,e2e\ndone,x,1,1\n", "could not convert"),
    ],
)
def test_files_of_other_kinds_are_refused(tmp_path: Path, name: str, text: str, complaint: str) -> None:
    (tmp_path / name).write_text(text)
    with pytest.raises(ScenarioError, match=complaint):
        read_source(tmp_path / name)


# ---------------------------------------------------------------- the command


def test_command_draws_all_that_a_sweep_has(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    sweep_results().write(tmp_path / "s.json")
    assert main(["sim", "plot", str(tmp_path / "s.json"), "-o", str(tmp_path / "f"), "--format", "svg"]) == 0
    assert capsys.readouterr().out.split() == [str(tmp_path / f"f-{name}.svg") for name in ("over", "latency", "waste")]
    text = (tmp_path / "f-over.svg").read_text()
    assert "tokens per second" in text and "round trip (s)" in text


def test_command_runs_a_scenario_and_draws_one_figure(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "small.toml").write_text(SMALL)
    argv = ["sim", "plot", str(tmp_path / "small.toml"), "--figure", "course", "--out", str(tmp_path / "c.png")]
    assert main([*argv, "--json", "--set", "workload.output=5"]) == 0
    assert json.loads(capsys.readouterr().out) == {"files": [str(tmp_path / "c.png")]}
    assert (tmp_path / "c.png").read_bytes().startswith(b"\x89PNG")


def test_command_rejects_invalid_options(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    sweep_results().write(tmp_path / "s.json")
    (tmp_path / "rows.csv").write_text("status,ttft,tpot,e2e\ndone,1,1,1\n")
    sweep, rows = str(tmp_path / "s.json"), str(tmp_path / "rows.csv")
    for argv, status, complaint in (
        ([sweep, "--show", "ttft"], 2, "--show applies to one figure"),
        ([sweep, "--figure", "waste", "--x", "window"], 2, "--x applies to --figure over"),
        ([sweep, "--set", "seed=2"], 2, "holds results"),
        ([sweep, "-o", "a.pdf", "--format", "png"], 2, "use only one"),
        ([sweep, "-o", "no/where"], 2, "there is no directory"),
        ([sweep, rows], 1, "cannot be plotted together"),
        ([sweep, "--figure", "course"], 1, "no time series; run it"),
        ([rows, "--figure", "over"], 1, "it needs a sweep"),
        ([rows, "--figure", "waste"], 1, "contain only latencies"),
        ([str(tmp_path / "none.json")], 1, "cannot be read"),
        (["lan-laptop"], 1, "did you mean 'lan-laptops'"),
        (["lan-laptops", "--where", "a=b"], 2, "applies only to a sweep"),
    ):
        assert main(["sim", "plot", *argv]) == status, argv
        assert complaint in capsys.readouterr().err, argv


def test_missing_matplotlib_gives_install_advice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    sweep_results().write(tmp_path / "s.json")
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    assert main(["sim", "plot", str(tmp_path / "s.json"), "--json"]) == 1
    output = capsys.readouterr()
    assert "[plots]'" in output.err
    assert json.loads(output.out)["error"]["code"] == "scenario"


def test_matplotlib_is_not_loaded_unless_it_is_needed() -> None:
    import subprocess

    code = "import sys, reference_nodes.cli.main as m, dsdplab.simulator.plan.sources; m.make_parser(); "
    found = subprocess.run(
        [sys.executable, "-c", code + "print('matplotlib' in sys.modules)"], capture_output=True, text=True, check=True
    )
    assert found.stdout.strip() == "False"


def test_many_lines_are_split_across_figures() -> None:
    from dsdplab.cli.sim_plot import _parts

    lines = {f"run {number}": number for number in range(2 * MOST_LINES + 1)}
    parts = dict(_parts("latency", lines))
    assert list(parts) == ["latency", "latency-2", "latency-3"]
    assert {name: line for part in parts.values() for name, line in part.items()} == lines
