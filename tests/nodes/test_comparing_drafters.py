"""Other draft models are judged from the current one's measurements, and status says what each machine adds."""

from dataclasses import replace

import pytest

from dsdproto import madeup
from dsdproto.identity import node_id_text
from reference_nodes._display.overview import Overview
from reference_nodes.draft_models import Candidate, Size
from reference_nodes.draft_models._comparing import speedups
from reference_nodes.status import paces
from tests.core.phones import LARGE, NATIVE, SERVER, Home

SMALL = Candidate("draft", Size(135_000_000, 135_000_000, 4.5), acceptance=0.74)
BIG = Candidate("big", Size(360_000_000, 360_000_000, 4.5), acceptance=0.82)


def compared(drafter, tokens=200):
    home = Home(LARGE, drafter, one_core=True)
    home.ask(tokens)
    (planner,) = home.leader.planners.values()
    (costs,) = planner.drafters.values()
    return speedups(planner, costs, SMALL.name, [SMALL, BIG, Candidate("ngram")])


def test_a_larger_model_is_preferred_only_where_draft_steps_are_cheap():
    cheap, dear = compared(replace(NATIVE, step=0.001, row=0.0)), compared(replace(NATIVE, step=0.04))
    assert cheap["big"] > cheap["draft"] and dear["draft"] > dear["big"]


def test_nothing_is_compared_after_a_short_answer():
    assert compared(NATIVE, tokens=20) == {}


def speed_lines(home):
    home.ask(150)
    one, two = (node_id_text(madeup.node_id(name)) for name in (SERVER, "two"))
    document = {
        "node": one,
        "name": "one",
        "roles": ["leader", "verifier"],
        "models": [{"role": "verifier", "name": "target"}],
        "links": [{"node": two, "name": "two", "roles": ["drafter"]}],
        "leader": {"paces": paces(home.leader)},
    }
    return Overview([document, {"node": two, "name": "two", "roles": ["drafter"]}]).speed()


@pytest.mark.parametrize(
    ("own", "rates", "drafts", "second"),
    [
        (None, NATIVE.rates, "Drafts make one 2.", "two makes responses on one an estimated 1"),
        (None, (0.0,), "Drafts do not make one faster, so its draft", "two does not make responses on one faster."),
        (NATIVE, (0.4,), "Drafts make one 2.", "two does not make responses on one faster."),
    ],
)
def test_status_says_what_a_second_machine_adds(own, rates, drafts, second):
    home = Home(LARGE, own, one_core=True).join("two", replace(NATIVE, rates=rates), guest=False)
    first_line, second_line = speed_lines(home)
    assert first_line.startswith(drafts) and second_line.startswith(second)
