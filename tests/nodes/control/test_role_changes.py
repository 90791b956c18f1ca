"""``dsdp up`` nodes change their role assignments at run time. Real nodes, with a test model and a virtual clock."""

from __future__ import annotations

import gc
import weakref
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from dsdpmodels.base import ModelError
from dsdpmodels.compute import Compute
from dsdproto.registry import CommitProfile, Role
from dsdproto.wire import messages
from reference_nodes.client import open_session
from reference_nodes.cluster.availability import Cause
from reference_nodes.cluster.placement import AGREE, GRACE, SETTLE, ModelCapacity
from reference_nodes.control import controller, runner, targets
from reference_nodes.control.assignment import FIRST_MACHINE_ROLES, USER_CHOICE_REASON
from reference_nodes.control.draft_results import DraftResults
from reference_nodes.control.local_models import identify
from reference_nodes.control.model_request import write_request
from reference_nodes.control.options import read_options
from reference_nodes.control.runner import Runner
from reference_nodes.control.saved_state import load_state
from reference_nodes.network import keep_alive
from reference_nodes.node import NodeConfig, open_node
from reference_nodes.request_error import RequestError
from reference_nodes.text.models.catalogue import Catalogue
from reference_nodes.text.models.on_demand import announced_targets
from reference_nodes.trust import renew_identity
from reference_nodes.trust.authority import issue
from reference_nodes.trust.certificates import spki_of
from tests.nodes.control.up_cluster import DRAFTER_ROLES, Swarm, in_swarm
from tests.support.live_nodes import TARGET, contract, target_only
from tests.support.scripted_model import write_scripted_model

SECOND_MODEL, THIRD_MODEL = "tm-1:v=256,s=3", "tm-1:v=512,s=4"
DRAFT = f"{TARGET},a=52429,d=1"  # A draft model for the test model.
STAGE_ROLES, VERIFIER_ROLES = (Role.VOTER, Role.STAGE), (Role.LEADER, Role.VERIFIER, Role.VOTER)
RECOVERY_S = GRACE + 10
"""Seconds allowed from a crash to the next response: the failover delay, plus a margin."""


@in_swarm
async def test_three_machine_cluster_survives_loss_of_the_first(swarm: Swarm) -> None:
    """The second machine has no memory for the model. The third loads it as a standby, and takes over mid-stream."""
    one, two = await swarm.up(), await swarm.up(room=ModelCapacity())
    await trio.sleep(GRACE + AGREE)  # Outlast the failover delay and the time for which a plan must be stable.
    assert not two.assignments and "no other machine can run" in one.controller.document()["survival"]["text"]
    three = await swarm.up(seconds=0.9)  # Time per forward pass.
    await swarm.until(lambda: one.safe and two.safe, RECOVERY_S + AGREE)  # Both report that any one machine may fail.
    assert (
        three.roles == set(FIRST_MACHINE_ROLES)
        and "if the other machine with the model fails" in three.assignments[0].why
    )
    await swarm.check_generation(three, quorum=True)
    # Only its reported speed is low. tests/lab/test_home_network.py routes between machines that really differ.
    assert three.node.host.machine.roles[Role.LEADER].preferred[0] == one.node.node_id
    request = replace(contract(200), commit_profile=CommitProfile.QUORUM)
    async with open_session(two.node, request, leader=one.node.node_id) as session:
        async for _ in session:
            if session.tokens and one in swarm.running:
                await swarm.kill(one)
    assert (
        tuple(session.tokens) == target_only(request)
        and three.node.host.machine.roles[Role.LEADER].totals.takeovers == 1
    )
    await swarm.restart(one)
    await trio.sleep(SETTLE + AGREE)  # Long enough for unneeded layers to be unloaded.
    assert [len(each.assignments) for each in (one, two, three)] == [0, 0, 1]


@in_swarm
async def test_equal_machine_loads_the_target_and_keeps_it_while_busy(swarm: Swarm) -> None:
    """The second machine keeps the model even after its forward pass time rises from 0.1 s to 2 s."""
    one, two = await swarm.up(seconds=0.1), await swarm.up(seconds=0.1)
    await swarm.until(lambda: two.assignments, 60)
    two.seconds = 2.0
    await trio.sleep(SETTLE + AGREE)
    assert two.roles == set(FIRST_MACHINE_ROLES) and two.serves == {TARGET} and len(two.assignments) == 1
    assert one.node.host.machine.roles[Role.LEADER].preferred == (one.node.node_id, two.node.node_id)


@in_swarm
async def test_an_idle_machine_takes_lost_layers_and_gives_them_back(swarm: Swarm) -> None:
    """Each machine has memory for 8 of the 16 layers. The third runs the second's layers while that one is down."""
    capacity = ModelCapacity(False, 8, 8)
    one, two = await swarm.up(room=capacity, layers="0:8"), await swarm.up(STAGE_ROLES, room=capacity, layers="8:16")
    three = await swarm.up(room=capacity)
    await swarm.until(lambda: one.serves and one.state.default.capacity, 5)
    await swarm.check_generation(three)
    assert "responses pause until" in one.controller.document()["survival"]["text"]
    await swarm.kill(two)
    await swarm.until(lambda: three.assignments, RECOVERY_S)
    assert (three.assignments[0].roles, three.assignments[0].layers) == (STAGE_ROLES, "8:16")
    assert load_state(three.identity.directory).part == three.assignments[0]
    await trio.sleep(GRACE)
    await swarm.check_generation(three)
    await swarm.restart(two)
    await swarm.until(lambda: len(three.assignments) == 2, SETTLE + 10)
    assert three.roles == set(DRAFTER_ROLES) and three.assignments[1].draft_model == "ngram"
    await swarm.check_generation(three)
    assert not one.assignments and not two.assignments


@in_swarm
async def test_model_is_split_again_after_head_failure(swarm: Swarm) -> None:
    """No machine fits all 16 layers. When the one with the first layers dies, the other two divide the model."""
    one = await swarm.up(room=ModelCapacity(False, 10, 10), layers="0:10")
    two = await swarm.up(STAGE_ROLES, room=ModelCapacity(False, 10, 12), layers="10:16")
    three = await swarm.up(room=ModelCapacity(False, 5, 6))
    await swarm.until(lambda: one.serves and three.state.default.capacity, 5)
    await swarm.kill(one)
    await swarm.until(lambda: two.serves or three.serves, RECOVERY_S + AGREE)
    await trio.sleep(AGREE)
    await swarm.check_generation(two)
    assert len(two.assignments) == len(three.assignments) == 1


@in_swarm
async def test_head_restarts_for_a_stage_with_less_context(swarm: Swarm) -> None:
    capacity = ModelCapacity(False, 8, 8)
    one, two = await swarm.up(room=capacity, layers="0:8"), await swarm.up(STAGE_ROLES, room=capacity, layers="8:16")
    three = await swarm.up(room=capacity)
    object.__setattr__(three.compute, "cache_tokens", 1024)
    await swarm.until(lambda: one.serves, 5)
    await swarm.kill(two)
    await swarm.until(
        lambda: any(0 < offer.max_context < 1024 for offer in one.node.hello.models), RECOVERY_S + GRACE + 5
    )
    await swarm.check_generation(three)


@pytest.fixture
def not_downloaded(monkeypatch):
    """The test model has no files, so it would count as stored on every machine."""
    probe = Runner._probe

    def without_files(*arguments):
        capacity, layers, _, weights = probe(*arguments)
        return capacity, layers, False, weights

    monkeypatch.setattr(Runner, "_probe", without_files)


@in_swarm
async def test_slow_machine_that_has_the_files_becomes_a_standby(swarm: Swarm) -> None:
    await swarm.up(seconds=0.1)
    slow = await swarm.up(seconds=2.0)
    await swarm.until(lambda: slow.serves, RECOVERY_S)


@pytest.mark.usefixtures("not_downloaded")
@in_swarm
async def test_slow_machine_is_benchmarked_only_before_it_opens(swarm: Swarm) -> None:
    one, two = await swarm.up(seconds=0.1), await swarm.up(seconds=2.0)
    await trio.sleep(GRACE + AGREE)
    await one.controller.wish(SECOND_MODEL)  # Change the cluster's model.
    one.seconds = 1.0
    await trio.sleep(GRACE)
    assert two.state.default.speed.seconds == pytest.approx(20.0)
    assert two.roles == set(DRAFTER_ROLES) and swarm.num_benchmarks == 1
    await swarm.kill(two)
    two.seconds = 1.0
    await swarm.restart(two)
    await swarm.until(lambda: two.serves == {SECOND_MODEL}, RECOVERY_S)


@in_swarm
async def test_overrated_third_machine_becomes_a_drafting_standby(swarm: Swarm) -> None:
    await swarm.up(seconds=0.1)
    await swarm.up(room=ModelCapacity())
    three = await swarm.up(VERIFIER_ROLES, seconds=0.1, found=DraftResults.of(TARGET, [("ngram", 1.5)], tried=True))
    await trio.sleep(60)
    assert [(assignment.roles, assignment.why[:16]) for assignment in three.assignments] == [
        (FIRST_MACHINE_ROLES, "it takes over if")
    ]


@in_swarm
async def test_faster_machine_takes_over(swarm: Swarm) -> None:
    one, two = await swarm.up(seconds=0.1), await swarm.up(seconds=0.01)
    await swarm.until(lambda: two.state.default.speed.seconds and one.state.default.speed.seconds, 30)
    async with open_session(one.node, contract()):
        await swarm.until(lambda: two.assignments, SETTLE)
    await trio.sleep(AGREE)
    await swarm.check_generation(one)
    assert two.models.verifiers[TARGET].counters.forwards, "the first machine's leader asks the faster one"


@in_swarm
async def test_pinned_roles_do_not_change(swarm: Swarm) -> None:
    one, two = await swarm.up(), await swarm.up(why=USER_CHOICE_REASON)
    other = await swarm.up(VERIFIER_ROLES, why=USER_CHOICE_REASON)
    await swarm.until(lambda: two.state.saved.wish == one.state.saved.wish, 5)
    await swarm.kill(one)
    await swarm.kill(other)
    await trio.sleep(RECOVERY_S)
    assert two.roles == set(DRAFTER_ROLES) and two.state.availability().cause is Cause.ROLES
    assert "pinned roles" in two.controller.document()["trouble"]


@in_swarm
async def test_pinned_verifier_follows_the_clusters_model(swarm: Swarm) -> None:
    one = await swarm.up(why=USER_CHOICE_REASON)
    await one.controller.wish(SECOND_MODEL)
    await swarm.until(lambda: one.serves == {SECOND_MODEL}, 2 * SETTLE)
    assert [(assignment.roles, assignment.model, assignment.why) for assignment in one.assignments] == [
        (FIRST_MACHINE_ROLES, SECOND_MODEL, USER_CHOICE_REASON)
    ]


@in_swarm
async def test_another_model_takes_the_place_of_the_first_on_all_machines(swarm: Swarm) -> None:
    one, two, three = await swarm.up(), await swarm.up(room=ModelCapacity()), await swarm.up()
    await swarm.until(lambda: one.safe, RECOVERY_S + AGREE)
    old = weakref.ref(one.models.get(Role.VERIFIER, TARGET).backend)
    write_request(two.identity.directory, SECOND_MODEL)
    await swarm.until(lambda: SECOND_MODEL in one.serves, 10)
    await swarm.check_generation(two, SECOND_MODEL)
    await swarm.until(lambda: one.serves == three.serves == {SECOND_MODEL}, 2 * SETTLE)
    drafts = {offer.vocabulary_size for each in swarm.running for offer in each.node.hello.models}
    assert drafts == {256} and (await Catalogue(two.node).find(None)).name == SECOND_MODEL
    assert [len(each.assignments) for each in (one, two, three)] == [1, 1, 2]
    gc.collect()
    assert old() is None, "the old model was not freed"
    await swarm.kill(one)
    await swarm.restart(one)
    assert one.serves == {SECOND_MODEL}


@in_swarm
async def test_lost_default_model_is_not_substituted(swarm):
    one, two = await swarm.up(), await swarm.up(room=ModelCapacity(), sources={SECOND_MODEL: SECOND_MODEL})
    catalogue = Catalogue(two.node)
    await trio.sleep(AGREE)
    await catalogue.find(SECOND_MODEL)
    await swarm.kill(one)
    await trio.sleep(GRACE)
    assert catalogue.offers().keys() == {SECOND_MODEL}
    for load in (False, True):
        with pytest.raises(RequestError) as refused:
            await catalogue.find(None, load=load)
        assert refused.value.code == "model_unavailable"


@in_swarm
async def test_a_machine_with_a_short_context_does_not_limit_requests(swarm):
    one = await swarm.up()
    catalogue = Catalogue(one.node)
    alone = (await catalogue.find(None)).max_context
    small = Compute(max_context=64)
    async with open_node(swarm.testbed.config(Role.VERIFIER, target=TARGET, compute=small, peers=(one.node.address,))):
        await swarm.until(lambda: {offer.max_context for offer in announced_targets(one.node)} == {alone, 64}, 10)
        assert (await catalogue.find(None)).max_context == alone


@in_swarm
async def test_a_failed_download_is_retried_when_its_source_returns(swarm, monkeypatch: pytest.MonkeyPatch):
    fetch = AsyncMock(side_effect=ModelError("no machine shares it"))
    monkeypatch.setattr(runner.Runner, "_fetch", fetch)
    one, two = await swarm.up(), await swarm.up()
    await swarm.kill(one)
    await swarm.until(lambda: two.state.failures, RECOVERY_S)
    await trio.sleep(5)
    assert two.state.failures
    await swarm.restart(one)
    await swarm.until(lambda: not two.state.failures, 5)


@in_swarm
async def test_request_loads_a_local_model_temporarily(swarm: Swarm, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(targets, "IDLE_UNLOAD_S", 30.0)
    monkeypatch.setattr(keep_alive, "IDLE_UNLOAD_S", 30.0)
    one, two = await swarm.up(), await swarm.up(room=ModelCapacity(), sources={SECOND_MODEL: SECOND_MODEL})
    async with open_node(
        swarm.testbed.config(Role.CLIENT, host=None, peers=(one.node.address, two.node.address))
    ) as node:
        catalogue = Catalogue(node)
        await trio.sleep(AGREE)
        assert await catalogue.loadable() == [SECOND_MODEL]
        with pytest.raises(RequestError, match="is not served here"):
            await catalogue.find(THIRD_MODEL)
        assert (await catalogue.find(SECOND_MODEL)).name == SECOND_MODEL and two.serves == {SECOND_MODEL}
        assert (await catalogue.find(None)).name == TARGET
    await trio.sleep(1)
    for member in (one, two):
        await swarm.check_generation(member, SECOND_MODEL)
    await swarm.until(lambda: one.node.loaded[Role.DRAFTER].offer.vocabulary_size == 256, 20)
    await swarm.until(lambda: two.roles == set(DRAFTER_ROLES), 40)
    await swarm.until(lambda: one.node.loaded[Role.DRAFTER].offer.vocabulary_size == 512, 5)
    assert not one.assignments and not two.assignments, "no role change is saved for the next start"


@in_swarm
async def test_a_client_does_not_wait_for_a_model_that_a_plain_verifier_serves(swarm: Swarm) -> None:
    one = await swarm.up(sources={SECOND_MODEL: SECOND_MODEL})
    async with open_node(swarm.testbed.config(Role.CLIENT, host=None, peers=(one.node.address,))) as client:
        await trio.sleep(AGREE)
        assert await Catalogue(client).loadable() == [SECOND_MODEL]
        async with open_node(swarm.testbed.config(Role.VERIFIER, target=SECOND_MODEL, peers=(one.node.address,))):
            await trio.sleep(AGREE)
            assert await Catalogue(client).loadable() == []


@in_swarm
async def test_idle_model_is_evicted(swarm: Swarm) -> None:
    large = "tm-1:v=512,s=5"
    swarm.sizes = {TARGET: 40, SECOND_MODEL: 30, THIRD_MODEL: 30, large: 101}
    one = await swarm.up(sources={name: name for name in (TARGET, SECOND_MODEL, THIRD_MODEL, large)})
    catalogue = Catalogue(one.node)
    await trio.sleep(1)
    for name, loaded in (
        (SECOND_MODEL, {TARGET, SECOND_MODEL}),
        (THIRD_MODEL, {TARGET, THIRD_MODEL}),  # The default goes last.
        (None, {THIRD_MODEL, TARGET}),
    ):
        target = await catalogue.find(name)
        assert one.serves == loaded
        async with trio.open_nursery() as nursery:
            for each in loaded:
                nursery.start_soon(swarm.check_generation, one, each)
        await trio.sleep(1)
        await swarm.check_generation(one, target.name)
        await trio.sleep(15)
    with pytest.raises(RequestError, match=r"cannot be loaded: .* lack the memory"):
        await catalogue.find(large)
    assert one.serves == {THIRD_MODEL, TARGET}, "no model was evicted needlessly"


@in_swarm
async def test_unavailable_model_changes_nothing(swarm: Swarm, monkeypatch: pytest.MonkeyPatch) -> None:
    one = await swarm.up(sources={SECOND_MODEL: SECOND_MODEL})
    for model in ("no-such-model", "ngram"):
        with pytest.raises(ModelError):
            await one.controller.wish(model)
    assert one.state.model == TARGET
    monkeypatch.setattr(runner, "load_verifier", lambda *_, **__: 1 / 0)
    await trio.sleep(1)
    with pytest.raises(RequestError, match="cannot be loaded: ZeroDivisionError"):
        await Catalogue(one.node).find(SECOND_MODEL)
    await swarm.check_generation(one)


@in_swarm
async def test_a_change_that_fails_to_load_is_undone_on_all_machines(
    swarm: Swarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, two = await swarm.up(), await swarm.up(room=ModelCapacity())
    await swarm.until(lambda: two.state.saved.wish == one.state.saved.wish, 5)
    monkeypatch.setattr(runner, "load_verifier", lambda *_, **__: 1 / 0)
    await two.controller.wish(SECOND_MODEL)
    await swarm.until(lambda: one.state.model == SECOND_MODEL, 5)
    await swarm.kill(two)
    await swarm.restart(two)  # The machine that asked for the change still undoes it after a restart.
    await swarm.until(lambda: one.state.model == two.state.model == TARGET, 3 * AGREE)
    assert "ZeroDivisionError" in two.controller.document()["refused"][SECOND_MODEL]
    await trio.sleep(2 * SETTLE)
    await swarm.check_generation(two)
    assert not one.assignments and not two.assignments and load_state(two.identity.directory).rollback is None


@in_swarm
async def test_failed_save_is_reported_and_retried(swarm: Swarm, monkeypatch: pytest.MonkeyPatch) -> None:
    one = await swarm.up()
    one.state.saved = replace(one.state.saved, asked={"model": TARGET})
    with monkeypatch.context() as disk:
        disk.setattr(controller, "change_options", Mock(side_effect=OSError(28, "No space left on device")))
        await one.controller.wish(SECOND_MODEL)
        await trio.sleep(AGREE)
        assert list(one.node.problems) == ["state-not-saved"]
        assert load_state(one.identity.directory).stale_option
    await swarm.until(lambda: not one.node.problems, 10)
    assert read_options(one.identity.directory) == {"model": SECOND_MODEL}


@in_swarm
async def test_outage_of_the_default_model_is_retryable(swarm: Swarm, monkeypatch: pytest.MonkeyPatch) -> None:
    one, two = await swarm.up(), await swarm.up()
    await swarm.until(lambda: two.state.saved.wish == one.state.saved.wish, 5)
    with monkeypatch.context() as hub:
        hub.setattr(runner, "load_verifier", Mock(side_effect=ModelError("the hub is unreachable")))
        await swarm.kill(one)
        await swarm.until(lambda: "model-not-loaded" in two.node.problems, RECOVERY_S)
        for name in (TARGET, None):
            with pytest.raises(RequestError) as caught:
                await Catalogue(two.node).find(name)
            assert caught.value.code == "model_unavailable"
    await swarm.until(lambda: two.serves, 45)


@in_swarm
async def test_leader_role_stays_while_it_is_in_use(swarm: Swarm) -> None:
    one = await swarm.up()
    roles = one.models.roles - {Role.LEADER}
    async with open_session(one.node, contract()) as session:
        assert not await one.models.change(roles=roles)
        await session.finish()
    assert tuple(session.tokens) == target_only(contract())
    assert await one.models.change(roles=roles)


@pytest.mark.parametrize("limited", [False, True], ids=["member", "limited"])
def test_only_a_member_with_all_roles_changes_the_model(tmp_path, monkeypatch, limited: bool) -> None:
    @in_swarm
    async def run(swarm: Swarm) -> None:
        one, testbed = await swarm.up(), swarm.testbed
        identity = testbed.identity()
        if limited:
            spki = spki_of(identity.key.public_key())
            identity = renew_identity(identity, issue(testbed.cluster, spki, "low", roles=frozenset({Role.DRAFTER})))
        claim = replace(one.node.placement, desired=messages.DesiredModel(stamp=1 << 40, name=SECOND_MODEL), holds=None)
        config = NodeConfig((Role.DRAFTER,), identity, draft="ngram", draft_for=TARGET, peers=(one.node.address,))
        async with open_node(config) as other:
            other.placement = claim
            await trio.sleep(AGREE)
            assert [bool(peer.report) for peer in one.state.snapshot.peers] == [True]
            assert one.state.model == (TARGET if limited else SECOND_MODEL)

    run(tmp_path, monkeypatch)


@in_swarm
async def test_a_better_draft_model_takes_over_and_is_saved(swarm: Swarm, monkeypatch: pytest.MonkeyPatch) -> None:
    async def compare(node, found, current):
        return found, None if current == DRAFT else DRAFT, "swapped"

    monkeypatch.setattr(runner, "_better_drafter", compare)
    one = await swarm.up(found=DraftResults.of(TARGET, [("ngram", 1.1), (DRAFT, 1.5)], tried=True))
    await swarm.until(lambda: "swapped" in one.messages, 40)
    await swarm.check_generation(one)
    assert one.node.loaded[Role.DRAFTER].offer.name == load_state(one.identity.directory).part.draft_model == DRAFT


@in_swarm
async def test_idle_machines_send_no_reports(swarm: Swarm) -> None:
    members = [await swarm.up(why=USER_CHOICE_REASON) for _ in range(3)]
    await trio.sleep(SETTLE)
    links = [link for member in members for link in member.node.links_to()]
    before = [member.node.peers.wire_bytes()[1] for member in members]
    await trio.sleep(20)
    sent = [member.node.peers.wire_bytes()[1] - count for member, count in zip(members, before, strict=True)]
    assert len(links) == 6
    assert max(sent) / 2 / 20 < 300, "bytes per second on one link"


@in_swarm
async def test_a_folder_of_the_same_name_replaces_the_model_everywhere(swarm: Swarm) -> None:
    old, new = (swarm.testbed.home / name / "parrot" for name in ("old", "new"))
    for folder in (old, new):
        folder.mkdir(parents=True)
        write_scripted_model(folder, [f"I am {folder.parent.name}."])
    one, two = await swarm.up(), await swarm.up(VERIFIER_ROLES, why=USER_CHOICE_REASON, sources={"parrot": str(old)})
    catalogue = Catalogue(one.node)
    await one.controller.wish(str(old))  # Change the cluster's model.
    await swarm.until(lambda: "parrot" in one.serves & two.serves, 5)
    before = (await catalogue.find(None)).vocabulary.digest
    assert identify("parrot", None) == identify(str(old), None), "its served name means the same files"
    await one.controller.wish(str(new))
    await swarm.until(lambda: "parrot" not in two.serves, 5)
    assert (await catalogue.find(None)).vocabulary.digest != before
    assert any("differ from the cluster's" in line for line in two.messages)
