"""Scenario validation: errors name the key and the fix, and unknown keys are rejected."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from dsdplab.simulator.plan import ScenarioError, load, parse
from dsdplab.simulator.plan.loader import apply, gallery, value_of
from dsdplab.simulator.plan.scenario import Constant, Scenario, Static
from dsdplab.simulator.plan.schema import plain, read
from tests.lab.scenarios import small_scenario


@pytest.mark.parametrize(
    ("setting", "path", "text"),
    [
        ("windw.size=4", "windw", "did you mean 'window'"),
        ("window={kind='statik'}", "window.kind", "there are adaptive, static, threshold"),
        ("window={kind='static', sise=4}", "window.sise", "did you mean 'size'"),
        ("window={kind='static', size=-1}", "window.size", "-1 is too small, at least 0"),
        ("window={kind='static', size=2.5}", "window.size", "where a whole number is expected"),
        ("window={size=4}", "window", "needs a kind"),
        ("duration=0", "duration", "more than 0"),
        ("duration=inf", "duration", "finite"),
        ("duration=true", "duration", "where a number is expected"),
        ("warmup=30", "warmup", "leave nothing"),
        ("workload.rate=4", "workload.rate", "no such key; there are clients"),
        ("workload.prompt={kind='trace'}", "workload.prompt.file", "is missing"),
        ("workload.prompt={kind='recorded'}", "workload.prompt", "needs recorded acceptance"),
        ("routing.kind=rownd-robin", "routing.kind", "did you mean 'round-robin'"),
        ("group.edge.device=cpus", "group.edge.device", "did you mean 'cpu'"),
        ("group.edge.draft_model=tiny", "group.edge.draft_model", "there are default"),
        ("group.target.roles=['leader']", "group", "'verifier'"),
        ("group.edge.count=0", "group.edge.count", "at least 1"),
        ("group.edge.roles=['client', 'drafte']", "group.edge.roles.1", "did you mean 'drafter'"),
        ("link.between=['edge', 'cloud']", "link.0.between", "no group 'cloud'"),
        ("link.between=['edge']", "link.0.between", "1 items where 2 are expected"),
        ("link.loss=1.5", "link.0.loss", "at most 1"),
        ("link.bandwith=1e6", "link.0.bandwith", "did you mean 'bandwidth'"),
        ("acceptance.default.rates=[0.9, 0.2]", "acceptance.default.rates", "adds up to 1.1"),
        ("acceptance.default.rates=[]", "acceptance.default.rates", "is empty"),
        ("commit=quorum", "group.target.roles", "voter"),
        ("fault=[{kind='kil', who='edge'}]", "fault.0.kind", "did you mean 'kill'"),
        ("fault=[{kind='kill', who='edge-7'}]", "fault.0.who", "did you mean 'edge-0'"),
        ("fault=[{kind='kill', who='edge', other='target'}]", "fault.0.other", "only a 'who'"),
    ],
)
def test_errors_name_their_key(setting: str, path: str, text: str) -> None:
    with pytest.raises(ScenarioError) as caught:
        parse(small_scenario(), [setting])
    assert caught.value.path == path
    assert text in caught.value.text


def test_folder_is_not_a_scenario_key() -> None:
    with pytest.raises(ScenarioError, match="folder: is not a scenario key"):
        parse(small_scenario(folder="x"))


def test_error_names_the_file(tmp_path: Path) -> None:
    file = tmp_path / "mine.toml"
    file.write_text(gallery()["edge-cloud"].read_text().replace("duration = 120.0", "duration = 'long'"))
    with pytest.raises(ScenarioError, match=r"mine\.toml: duration: 'long' where a number is expected"):
        load(file)
    file.write_text("duration = = 3\n")
    with pytest.raises(ScenarioError, match=r"mine\.toml: is not valid TOML"):
        load(file)
    with pytest.raises(ScenarioError, match="did you mean 'edge-cloud'"):
        load("edge-clowd")


def test_settings_reach_lists_by_name_number_or_all() -> None:
    table: dict[str, Any] = {"group": [{"name": "a"}, {"name": "b"}], "link": [{"rtt": 1}, {"rtt": 2}]}
    apply(table, "group.b.count=3")
    apply(table, "link.0.loss=0.5")
    apply(table, "link.rtt=0.03")
    apply(table, "deep.er.key=word")
    assert table["group"] == [{"name": "a"}, {"name": "b", "count": 3}]
    assert table["link"] == [{"rtt": 0.03, "loss": 0.5}, {"rtt": 0.03}]
    assert table["deep"] == {"er": {"key": "word"}}
    with pytest.raises(ScenarioError, match="not a setting"):
        apply(table, "word")


@pytest.mark.parametrize(
    ("text", "value"), [("4", 4), ("0.5", 0.5), ("true", True), ("[1, 2]", [1, 2]), ("fifo", "fifo"), ("'x'", "x")]
)
def test_values_of_settings(text: str, value: object) -> None:
    assert value_of(text) == value


def test_number_stands_for_a_constant_length_and_a_kind_may_change() -> None:
    scenario = parse(small_scenario(), ["workload.prompt=7", "window.kind=static", "window.size=3"])
    assert scenario.workload.prompt == Constant(7)
    assert scenario.window == Static(size=3)


@pytest.mark.parametrize("name", sorted(gallery()))
def test_plain_values_are_the_inverse_of_reading(name: str) -> None:
    scenario = load(name)
    assert read(Scenario, plain(scenario)) == scenario


def test_times_multiplies_nodes_and_requests() -> None:
    one, many = load("five-regions"), load("five-regions", ["times=100"])
    assert sum(group.count for group in one.group) == 110 and sum(group.count for group in many.group) == 11_000
    assert many.workload.rate == 100 * one.workload.rate
    assert load("lan-laptops", ["times=2"]).workload.clients == 6
    # A report's settings round-trip to the same scenario.
    assert read(Scenario, plain(many)) == many and many.times == 1


def test_gallery_has_the_documented_scenarios() -> None:
    assert set(gallery()) >= {"lan-laptops", "edge-cloud", "datacentre", "flaky-home", "thousand-drafters"}


def test_command_line_paths_are_relative_to_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "requests.jsonl").write_text('{"time": 0, "prompt": 8, "tokens": 4}\n')
    monkeypatch.chdir(tmp_path)
    found = load("lan-laptops", ['workload={kind="trace", file="requests.jsonl"}']).workload
    assert found.file == str(tmp_path / "requests.jsonl")
    assert (
        load("lan-laptops", ['workload={kind="trace", file="requests.jsonl"}', "workload.file=other"]).workload.file
        == "other"
    )


@pytest.mark.parametrize("setting", ["rates.1=0.5", "rates.first.x=0.5"])
def test_a_setting_inside_a_list_of_numbers_is_refused(setting) -> None:
    with pytest.raises(ScenarioError, match="must be the name or index of a table in this list"):
        apply({"rates": [0.6, 0.1]}, setting)
