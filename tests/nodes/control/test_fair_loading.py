"""Models take turns in memory, and clients decide how long they stay. Real nodes run on a simulated clock."""

import time
from math import inf

import pytest
import trio

from reference_nodes.cluster.placement import ModelCapacity
from reference_nodes.control import targets
from reference_nodes.network import keep_alive
from reference_nodes.text.models.catalogue import Catalogue
from reference_nodes.text.models.on_demand import expiries, not_draining, unload
from tests.nodes.control.up_cluster import in_swarm
from tests.support.live_nodes import TARGET

SECOND_MODEL = "tm-1:v=256,s=3"
THIRD_MODEL = "tm-1:v=512,s=4"
# The test models that a machine can load on demand, as {served name: location}.
SOURCES = {name: name for name in (TARGET, SECOND_MODEL, THIRD_MODEL)}


@in_swarm
async def test_busy_models_take_turns_in_one_slot(swarm):
    swarm.sizes = dict.fromkeys(SOURCES, 60)
    one = await swarm.up(sources=SOURCES)
    catalogue = Catalogue(one.node)
    turns = []

    async def poll(name):
        while True:
            await catalogue.find(name)  # Waits until the model is loaded.
            await swarm.check_generation(one, name)
            if turns[-1:] != [name]:
                turns.append(name)
            await trio.sleep(2)

    await trio.sleep(1)
    async with trio.open_nursery() as nursery:
        for name in SOURCES:
            nursery.start_soon(poll, name)
        await swarm.until(lambda: len(turns) == 5, 60)
        nursery.cancel_scope.cancel()
    assert set(turns[:3]) == set(SOURCES) and turns[3:] == turns[:2]


@in_swarm
async def test_abandoned_request_evicts_nothing(swarm):
    swarm.sizes = dict.fromkeys(SOURCES, 60)
    one = await swarm.up(sources=SOURCES)
    verifier = one.models.verifiers[TARGET]
    await trio.sleep(1)
    await swarm.check_generation(one)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(Catalogue(one.node).find, SECOND_MODEL)
        await swarm.until(lambda: getattr(one.state.placements.get(SECOND_MODEL), "assigned_span", None), 2)
        nursery.cancel_scope.cancel()
    await trio.sleep(3 * targets.EVICTION_DELAY_S)
    assert one.models.verifiers[TARGET] is verifier
    assert not_draining(one.node, one.serves) == {TARGET}


@in_swarm
async def test_keep_alive_reaches_the_machine_with_the_model(swarm, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(targets, "IDLE_UNLOAD_S", 10.0)
    monkeypatch.setattr(keep_alive, "IDLE_UNLOAD_S", 10.0)
    one = await swarm.up(sources=SOURCES)
    two = await swarm.up(room=ModelCapacity())  # It has no memory for the default model.
    await trio.sleep(3)
    start = time.time()
    await Catalogue(two.node).find(SECOND_MODEL)
    await trio.sleep(1)
    assert start < expiries(two.node)[SECOND_MODEL] < time.time() + 12
    two.node.reports.request_keep_alive(SECOND_MODEL, inf)
    two.node.reports.request_keep_alive(TARGET, 0)
    await trio.sleep(20)
    assert one.serves == {TARGET, SECOND_MODEL}
    assert await unload(two.node, SECOND_MODEL)
    assert one.serves == {TARGET}
