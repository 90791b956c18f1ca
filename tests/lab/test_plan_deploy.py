"""``dsdp sim plan``: its deployment beats the naive one, also on held-out seeds, and its commands are valid."""

from __future__ import annotations

import json
import shlex
from dataclasses import replace
from pathlib import Path

import pytest

from dsdplab.simulator.plan import ScenarioError, parse
from dsdplab.simulator.plan.deploy import (
    GOALS,
    Choice,
    choices,
    examples,
    load_spec,
    plan,
    split_layers,
    table_of,
    value_of,
)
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
