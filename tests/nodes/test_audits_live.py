"""Audits between real nodes: status, logs and metrics identify a verifier that returns wrong tokens."""

from __future__ import annotations

import argparse
from pathlib import Path

import pytest

from dsdproto.identity import node_id_text
from dsdproto.registry import Role
from dsdproto.roles.leader import LeaderConfig
from reference_nodes.cli.main import main
from reference_nodes.cli.options import share
from reference_nodes.cli.status_command import _text
from reference_nodes.client import open_session
from reference_nodes.display.names import machine_name
from reference_nodes.http.base.metrics import Metrics
from reference_nodes.lifecycle.notices import notices
from reference_nodes.node import Node, open_node
from reference_nodes.status import status_document
from tests.nodes.altered_targets import corrupt_verifier
from tests.support.live_nodes import LiveCluster, contract, in_trio
from tests.support.waiting import until


@pytest.fixture
def testbed(tmp_path: Path) -> LiveCluster:
    return LiveCluster.create(tmp_path)


async def wait_for_notice(leader: Node, code: str) -> str:
    """Wait for a notice with this code, and return its text."""
    found = await until(lambda: [notice.text for notice in notices(leader) if notice.code == code])
    return found[0]


@in_trio
async def test_a_verifier_that_lies_is_named_to_people_and_monitors(testbed: LiveCluster) -> None:
    leader_config = testbed.config(Role.LEADER, Role.CLIENT, leader=LeaderConfig(audit=1.0))
    async with open_node(leader_config) as leader:
        verifier_options = {"peers": (str(leader.address),), "host": None}
        async with open_node(testbed.config(Role.VERIFIER, **verifier_options)) as liar:
            corrupt_verifier(liar, {11})
            await leader.wait_for(Role.VERIFIER)
            assert "no two verifiers" in await wait_for_notice(leader, "answers-not-checked")
            for seed in (10, 11):
                async with open_session(leader, contract(30, 0.8, seed=seed), followers=1) as session:
                    await session.finish()
            async with open_node(testbed.config(Role.VERIFIER, **verifier_options)):
                text = await wait_for_notice(leader, "verifiers-disagree")
                name = machine_name(liar, liar.node_id)
                assert f"{name} " in text and "position 5 " in text
                async with open_node(testbed.config(Role.VERIFIER, **verifier_options)):
                    text = await wait_for_notice(leader, "verifier-says-other-tokens")
                    assert f"the verifier {name} " in text
                    auditor = leader.host.machine.roles[Role.LEADER].audits  # type: ignore[attr-defined]
                    await until(lambda: not (auditor.waiting or auditor.running))
                    document = status_document(leader)
                    metrics = Metrics(leader).text().decode()
    audits = document["leader"]["audits"]
    (liar_stats,) = audits["verifiers"]
    assert (liar_stats["node"], liar_stats["checked"], liar_stats["wrong"]) == (node_id_text(liar.node_id), 2, 1)
    (found,) = audits["contradictions"]
    # The blame falls on the original verifier, whose token differs from the auditor's.
    assert found["wrong"] == found["said_by"] == liar_stats["node"] and found["said"] != found["own"]
    assert [notice["code"] for notice in document["notices"]] == ["verifier-says-other-tokens"]
    shown = _text({**document, "asked_at": "here"})
    assert "100 % of responses, by another verifier" in shown and "2 checked, wrong once" in shown
    assert 'dsdp_audits_wrong{verifier="' in metrics


def test_audit_option_is_validated(capsys: pytest.CaptureFixture[str]) -> None:
    assert [share("0.02"), share("0"), share("1")] == [0.02, 0.0, 1.0]
    for wrong in ("2", "-0.1", "nan", "2%"):
        with pytest.raises(argparse.ArgumentTypeError, match="not a number from 0 to 1"):
            share(wrong)
    assert main(["serve", "--roles", "verifier", "--model", "tm-1:v=512,s=7", "--audit", "0.1"]) == 2
    assert "--audit requires the leader role" in capsys.readouterr().err
