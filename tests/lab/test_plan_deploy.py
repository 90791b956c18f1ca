"""``dsdp sim plan``: its deployment beats the naive one, also on held-out seeds, and its commands are valid."""

from __future__ import annotations

import json
import shlex
from dataclasses import replace
from pathlib import Path

import pytest

from dsdplab.simulator.plan import ScenarioError, parse, run
from dsdplab.simulator.plan._deployment_spec import Choice, examples, load_spec
from dsdplab.simulator.plan.deploy import GOALS, choices, plan, split_layers, table_of, value_of
from dsdplab.simulator.plan.parts import Constant
from dsdplab.simulator.plan.start import commands
from reference_nodes.cli.main import main, make_parser


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.slow] * (name != "home")) for name in examples()]
)
def test_the_choice_beats_the_obvious_one_with_other_seeds(name: str) -> None:
    requirements = replace(load_spec(name), duration=8.0)
    planned = plan(requirements, seeds=(1,))
    found, naive = (value_of(requirements, choice, (21, 22)) for choice in (planned.choice, planned.obvious))
    # The goal's flag says whether higher values are better.
    assert found > naive if GOALS[requirements.goal][1] else found < naive
    printed = commands(requirements, planned.choice)
    assert printed
    for _, command in printed:
        make_parser().parse_args(shlex.split(command)[1:])


def test_oversized_target_is_split_into_simulated_stages() -> None:
    requirements = load_spec("office")
    requirements = replace(requirements, model=replace(requirements.model, memory=90.0))
    assert split_layers(requirements) == (
        ("centre-0", 0, 28),
        ("closet-0", 28, 32),
    )  # (machine, start layer, end layer)
    found = list(choices(requirements))
    assert [choice.drafters for choice in found] == [(), ("desk",)]
    assert commands(requirements, found[0]) == [
        ("centre-0", "dsdp up --model ./Llama-3.1-8B-Instruct"),
        ("closet-0", "dsdp up TOKEN --model ./Llama-3.1-8B-Instruct"),
        *[(f"desk-{number}", "dsdp join TOKEN") for number in range(12)],
    ]
    device = parse(table_of(requirements, found[0], 1)).device
    assert device["stage-0"].base == pytest.approx(0.014 * 28 / 32)
    with pytest.raises(ScenarioError, match="have 96 GB together"):
        split_layers(replace(requirements, model=replace(requirements.model, memory=200.0)))


def split_over(**link):
    spec = load_spec("office")
    links = tuple(replace(x, **link) if set(x.between) == {"closet", "centre"} else x for x in spec.link)
    workload = replace(spec.workload, clients=1, prompt=Constant(1000), output=Constant(20))
    spec = replace(spec, model=replace(spec.model, memory=90.0), link=links, workload=workload, duration=4.0)
    return value_of(spec, next(choices(spec)), (1,))


@pytest.mark.parametrize("worse", [{"rtt": 0.08}, {"bandwidth": 2e7}, {"jitter": 0.05}, {"loss": 0.05}], ids=str)
def test_every_property_of_a_link_slows_a_split_model(worse):
    assert split_over(**worse) > split_over() + 0.5


def two_machines(tmp_path, workload, extra=""):
    (tmp_path / "machines.toml").write_text(f"""
duration = 20.0
model = {{name = "./my model", memory = 10, layers = 32}}
device.card = {{kind = "affine", base = 0.05, per_prefill = 0.002}}
device.small = {{kind = "affine", base = 0.003}}
acceptance.default = {{kind = "iid", rates = [0.8]}}
machine = [{{name = "pc", memory = 24, target = "card", drafter = "small"}}, {{name = "user", memory = 1, asks = true}}]
link = [{{between = ["user", "pc"]}}]
workload = {workload}
{extra}""")
    return load_spec(str(tmp_path / "machines.toml"))


def test_drafter_beside_the_target_is_planned_and_started(tmp_path):
    spec = two_machines(tmp_path, '{kind = "closed", clients = 1, prompt = 20}')
    planned = plan(spec, (1,))
    assert (planned.choice.drafters, planned.warnings) == (("pc",), ())
    assert commands(spec, planned.choice)[0] == ("pc-0", "dsdp up --model './my model' --roles leader,verifier,drafter")


@pytest.mark.parametrize(("rate", "is_overloaded"), [(0.3, False), (3.0, True)])
def test_overload_is_reported(tmp_path, rate, is_overloaded):
    spec = two_machines(tmp_path, f'{{kind = "poisson", rate = {rate}, prompt = 500, output = 10}}')
    assert bool(plan(spec, (1,)).warnings) == is_overloaded


def test_inputs_without_effect_are_reported(tmp_path):
    spec = two_machines(tmp_path, '{kind = "closed", clients = 1}', 'device.spare = {kind = "affine", base = 1.0}')
    assert plan(replace(spec, duration=1.0), (1,)).warnings == ("device.spare is not used; remove it",)
    path = tmp_path / "machines.toml"
    path.write_text(path.read_text().replace('["user", "pc"]', '["user", "pv"]'))
    with pytest.raises(ScenarioError) as error:
        load_spec(str(path))
    assert error.value.path == "link.0.between"


def test_machines_that_do_nothing_are_switched_off() -> None:
    table = table_of(load_spec("rented"), Choice(("far",)), 1)
    assert [group["name"] for group in table["group"]] == ["far", "gate"]


def test_command_reports_file_errors(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["sim", "plan", "offce"]) == 1
    assert "did you mean 'office'" in capsys.readouterr().err
    path = tmp_path / "none.toml"
    path.write_text(examples()["home"].read_text(encoding="utf-8").replace("asks = true", ""), encoding="utf-8")
    assert main(["sim", "plan", str(path), "--json"]) == 1
    assert "no machine sends requests" in capsys.readouterr().err


@pytest.mark.slow
def test_the_command_prints_choice_and_commands(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "home.toml"
    path.write_text("duration = 6.0\n" + examples()["home"].read_text(encoding="utf-8"), encoding="utf-8")
    assert main(["sim", "plan", str(path), "--json"]) == 0
    body = json.loads(capsys.readouterr().out)
    assert body["choice"]["targets"] == ["desktop"] and body["gain"] > 1.0
    assert body["commands"][0]["machine"] == "desktop-0"


@pytest.mark.parametrize(("memory", "stages"), [(24, 0), (7, 2)])
def test_catalog_hardware_runs_a_whole_or_split_model(tmp_path, memory, stages):
    (tmp_path / "machines.toml").write_text(f"""
duration = 10.0
model = {{name = "m", memory = 10, layers = 32}}
device.card = {{kind = "catalog", machine = "cuda:24:936", model = "llama-3.1-8b"}}
machine = [{{name = "pc", count = 2, memory = {memory}, target = "card", asks = true}}]
link = []
acceptance.default = {{kind = "iid", rates = [0.8]}}
workload = {{kind = "closed", clients = 1, prompt = 20}}""")
    spec = load_spec(str(tmp_path / "machines.toml"))
    choice = next(iter(choices(spec)))
    assert len(choice.cuts) == stages and 60 < 1 / run(parse(table_of(spec, choice, 1)))["latency.tpot.mean"] < 130
