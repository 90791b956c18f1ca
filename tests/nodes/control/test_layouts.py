"""Random layouts, simulated: every node joins, printed commands work, and a loss has the outcome that status claims."""

from collections import Counter
from dataclasses import replace
from random import Random

import pytest
import trio

from dsdproto.identity import node_id_text
from reference_nodes.cluster.availability import Cause
from reference_nodes.cluster.placement import AGREE, GRACE
from reference_nodes.display.overview import Overview
from reference_nodes.http.completion.request import read_completion
from reference_nodes.request_error import RequestError
from reference_nodes.sessions import NoLeader, SessionFailed
from reference_nodes.status import status_document
from reference_nodes.text.models.catalogue import Catalogue
from reference_nodes.text.response.stream import open_answer
from tests.nodes.control.layouts import LONG_CONTEXT, SHORT_CONTEXT, Layout, NodeSpec, commands_in, draw_layout
from tests.nodes.control.simulated_layout import TOKENS_OF, SimulatedLayout, current
from tests.nodes.control.up_cluster import in_swarm, slow_down
from tests.support.live_nodes import TARGET, target_only
from tests.support.samples import sampled

SETTLE_S = GRACE + 3 * AGREE
NUM_TOKENS = 24
STREAM = read_completion({"prompt": [1, 2, 3], "max_tokens": NUM_TOKENS, "ignore_eos": True, "seed": 1, "stream": True})
REQUESTS = {
    "stream": STREAM,
    "long": replace(STREAM, prompt=(5,) * (SHORT_CONTEXT + 10)),
    # A penalty makes the next leader generate from the start.
    "whole": read_completion(
        {"prompt": [1, 2, 3], "max_tokens": NUM_TOKENS, "ignore_eos": True, "seed": 1, "presence_penalty": 0.01}
    ),
}


class Response:
    """One request through one node. ``error`` stays None if it gets all of its tokens."""

    def __init__(self, machine, kind="stream"):
        self.machine, self.kind = machine, kind
        self.answer = self.error = None
        self.is_done = False

    async def run(self):
        current.set(self.machine)
        node = self.machine.node
        try:
            async with open_answer(node, await Catalogue(node).find(None), REQUESTS[self.kind]) as self.answer:
                if self.kind == "whole":
                    await self.answer.all_parts()
                async for _ in self.answer:
                    pass
            assert len(self.answer.done.tokens) == NUM_TOKENS
        except (SessionFailed, RequestError, NoLeader) as error:
            self.error = error
        self.is_done = True
        return self

    @property
    def has_begun(self):
        return self.is_done or bool(self.answer and self.answer.done.tokens)

    def __repr__(self):
        return f"{self.kind} at {self.machine}: {self.error or 'finished'}"


def status_of(cluster):
    """Return the output of `dsdp status`, and the `up` section of the first machine, which has a link to all others."""
    documents = [status_document(each.node) for each in cluster.running]
    overview = Overview(documents)
    return "\n".join([*overview.lines(), overview.survival()]), cluster.nodes[0].controller.document()


def can_be_served(cluster):
    """Decide from the layout alone. The first machine has the files, and a link to every other."""
    roles = [each.options.get("roles") for each in cluster.nodes]
    names = [None if each is None else {role.name for role in each} for each in roles]
    memory = Counter(x.spec.memory for x, pinned in zip(cluster.nodes, names) if pinned is None or "VERIFIER" in pinned)
    return bool(memory["whole"] or memory["half"] > 1) and any(each is None or "LEADER" in each for each in names)


async def follow_advice(cluster, words, machine):
    """Run a printed `dsdp up` command on a machine."""
    if "PATH" in words:
        cluster.hosts_with_files.add(machine.spec.host)
    await cluster.up(machine, [TARGET if word == "PATH" else word for word in words[1:]])
    await trio.sleep(SETTLE_S)


async def check_start(cluster, rng):
    """Return whether the cluster serves its model, if necessary after the command that status prints."""
    text, section = status_of(cluster)
    response = await Response(cluster.nodes[0]).run()
    assert can_be_served(cluster) == (response.error is None) == (section["trouble"] is None), (text, response)
    if response.error is None:
        assert "Not ready" not in text, text
        return True
    assert section["trouble"] in text
    assert isinstance(response.error, NoLeader) or section["trouble"] in str(response.error)
    candidates = [each for each in cluster.nodes if each.spec.roles and each.spec.memory == "whole"]
    if ["up", "--forget", "roles"] not in commands_in(text) or not candidates:
        return False
    await follow_advice(cluster, ["up", "--forget", "roles"], rng.choice(candidates))
    response = await Response(cluster.nodes[0]).run()
    assert response.error is None, (status_of(cluster)[0], response)
    return True


async def check_advice(cluster, rng):
    """Run the command that the survival claim prints. The loss that it is for must then be harmless."""
    claim = status_of(cluster)[1]["survival"]
    for loss in [each for each in claim["losses"] if each["cause"] == "files"][:1]:
        others = [each for each in cluster.running if node_id_text(each.node.node_id) not in loss["nodes"]]
        if candidates := [each for each in others if each.spec.memory == "whole" and each.spec.roles is None]:
            (words,) = commands_in(claim["text"])
            await follow_advice(cluster, words, rng.choice(candidates))
            losses = status_of(cluster)[1]["survival"]["losses"]
            assert next(each for each in losses if each["nodes"] == loss["nodes"])["cause"] in (None, "network")


def check_wording(text, claim):
    """The sentence must say what the details do."""
    assert claim["text"] in text
    outcomes = {each["outcome"] for each in claim["losses"]}
    assert ("Responses survive" in claim["text"]) == (outcomes == {"continues"})
    assert ("are lost if" in claim["text"]) == ("fails" in outcomes)
    assert ("responses pause" in claim["text"]) == ("pauses" in outcomes)
    for each in claim["losses"]:
        assert each["outcome"] == "continues" or each["machine"] in claim["text"]
        assert each["max_context"] is None or f"{each['max_context']:,} tokens" in claim["text"]


async def check_loss(cluster, swarm, rng):
    """Lose one machine in the middle of the others' responses, and compare with what status claimed."""
    usable = [x for x in cluster.running if (await Response(x).run()).error is None]
    kinds = {x: [k for k in REQUESTS if k != "long" or (await Response(x, k).run()).error is None] for x in usable}
    await trio.sleep(SETTLE_S)  # Measurements may have changed the placement.
    text, section = status_of(cluster)
    check_wording(text, section["survival"])
    losses = section["survival"]["losses"]
    is_notable = [each["outcome"] != "continues" or bool(each["max_context"]) for each in losses]
    (loss,) = rng.choices(sorted(losses, key=lambda each: each["machine"]), [1 + 9 * each for each in is_notable])
    lost = [each for each in cluster.running if node_id_text(each.node.node_id) in loss["nodes"]]
    assert {each.spec.host for each in lost}.isdisjoint(each.spec.host for each in cluster.running if each not in lost)
    responses = [Response(x, kind) for x in usable if x not in lost for kind in kinds[x]]
    for each in cluster.running:
        slow_down(each.node)
    async with trio.open_nursery() as nursery:
        for each in responses:
            nursery.start_soon(each.run)
        while not all(each.has_begun for each in responses):
            await trio.sleep(0.05)
        silently = rng.random() < 0.5
        for each in lost:
            cluster.lose(each, silently=silently)
    later = [await Response(each).run() for each in usable if each not in lost]
    context = text, loss, f"{silently=}", responses, later
    if loss["outcome"] == "fails":
        failed = [each.error is not None for each in later]
        assert any(failed) if loss["cause"] == "network" else all(failed), context
        return loss
    assert all(each.error is None for each in later), context
    engines = {each.spec.engine for each in cluster.nodes if each.spec.may_verify or not each.options.get("roles")}
    for each in responses:
        is_too_long = each.kind == "long" and loss["max_context"] is not None
        needs_engine = each.kind != "whole" and loss["outcome"] == "pauses" and len(engines) > 1
        assert each.error is None or is_too_long or needs_engine, context
        if each.error is None and each.kind != "whole" and len(engines) == 1:
            expected = target_only(each.answer.session.contract, TOKENS_OF[min(engines)])
            assert tuple(each.answer.done.tokens) == expected, context
    if loss["max_context"] is not None:
        await trio.sleep(SETTLE_S)
        long = [await Response(each, "long").run() for each in usable if each not in lost]
        assert not long or any(each.error for each in long) != loss["context_may_grow"], context
    return loss


@pytest.mark.usual("0", "20")
@pytest.mark.parametrize("seed", sampled(range(400), *range(30), 214))
def test_status_is_true_in_a_random_layout(tmp_path, monkeypatch, record_property, seed):
    rng = Random(f"layout {seed}")
    layout = draw_layout(rng)
    print(f"on the hub: {layout.is_on_hub}", *layout.nodes, sep="\n")

    async def scenario(swarm):
        cluster = SimulatedLayout(layout, swarm, monkeypatch)
        for spec in layout.nodes:
            await cluster.join(spec)
            await trio.sleep(rng.choice((0, 1, AGREE)))
        await trio.sleep(SETTLE_S)
        if await check_start(cluster, rng):
            if rng.random() < 0.5:
                await check_advice(cluster, rng)
            loss = await check_loss(cluster, swarm, rng)
            record_property("loss", (loss["outcome"], loss["cause"], loss["max_context"], loss["same_tokens"]))

    in_swarm(scenario)(tmp_path, monkeypatch)


def simulate(tmp_path, monkeypatch, check, *changes, is_on_hub=True):
    """Start one ordinary machine for each of ``changes``, and await ``check(cluster)``."""
    ordinary = NodeSpec("", "", None, frozenset({"lan"}), False, "whole", LONG_CONTEXT, "builtin", False)
    nodes = [replace(ordinary, name=name, host=name, has_files=name == "a") for name in "abc"]
    layout = Layout(is_on_hub, [replace(node, **change) for node, change in zip(nodes, changes, strict=False)])

    async def scenario(swarm):
        cluster = SimulatedLayout(layout, swarm, monkeypatch)
        for spec in layout.nodes:
            await cluster.join(spec)
        await trio.sleep(SETTLE_S)
        await check(cluster)

    in_swarm(scenario)(tmp_path, monkeypatch)


@pytest.mark.usual("leader")
@pytest.mark.parametrize("roles", ["leader", "voter", "drafter", "verifier", "leader,drafter"])
def test_first_machine_may_have_any_roles(tmp_path, monkeypatch, roles):
    async def check(cluster):
        assert [(await Response(each).run()).error for each in cluster.nodes] == [None, None]

    simulate(tmp_path, monkeypatch, check, {"roles": roles}, {}, is_on_hub=False)


@pytest.mark.usual("True")
@pytest.mark.parametrize("has_files", [True, False], ids=str)
def test_unstreamed_request_starts_over_on_another_engine(tmp_path, monkeypatch, has_files):
    """With the files, the second machine has the model loaded. Without, the stream is bound to a numeric profile."""

    async def check(cluster):
        one, two = cluster.nodes
        slow_down(one.node)
        current.set(two)
        target = await Catalogue(two.node).find(None)

        async def lose_after_first_tokens():
            while not answer.session.tokens:
                await answer.session.change()
            cluster.lose(one, silently=False)

        opening = open_answer(two.node, target, REQUESTS["whole"], leader=one.node.node_id)
        async with opening as answer, trio.open_nursery() as nursery:
            nursery.start_soon(lose_after_first_tokens)
            parts = await answer.all_parts()
        async with open_answer(two.node, target, REQUESTS["whole"]) as undisturbed:
            assert "".join(x.text for x in parts) == "".join(x.text for x in await undisturbed.all_parts())
        assert (answer.stalls, answer.done.tokens) == (1, undisturbed.done.tokens)

    simulate(tmp_path, monkeypatch, check, {}, {"engine": "llama.cpp", "is_slow": True, "has_files": has_files})


@pytest.mark.usual("llama.cpp")
@pytest.mark.parametrize("engine", TOKENS_OF)
def test_stream_continues_at_a_leader_without_a_target(tmp_path, monkeypatch, engine):
    """The second engine claims no numeric profile, so the client itself must recognize the remaining verifier."""

    async def check(cluster):
        one, two, three = cluster.nodes
        slow_down(two.node)
        current.set(two)
        target = await Catalogue(two.node).find(None)
        async with open_answer(two.node, target, STREAM, leader=one.node.node_id) as answer:
            async for _ in answer:
                if not one.is_silent:
                    cluster.lose(one, silently=False)
        assert answer.session.leader == three.node.node_id
        assert tuple(answer.done.tokens) == target_only(answer.session.contract, TOKENS_OF[engine])

    leader = {"roles": "leader"}
    simulate(tmp_path, monkeypatch, check, leader, {"roles": "verifier", "engine": engine}, leader)


def test_machine_joins_although_its_sample_response_fails(tmp_path, monkeypatch):
    async def check(cluster):
        one, two = cluster.nodes
        cluster.lose(two, silently=False)
        await cluster.join(replace(two.spec, name="c", host="c"))
        await trio.sleep(SETTLE_S)
        assert (await Response(one).run()).error is None

    simulate(tmp_path, monkeypatch, check, {"memory": "half"}, {"memory": "half"})


def test_request_waits_for_layers_that_placement_will_load(tmp_path, monkeypatch):
    """After the request's name was resolved, the model's verifier restarts and lacks a stage."""

    async def check(cluster):
        one, two = cluster.nodes
        current.set(one)
        target = await Catalogue(one.node).find(None)
        cluster.lose(two, silently=False)
        await cluster.up(one, [])
        await cluster.join(replace(two.spec, name="c", host="c"))
        await trio.sleep(1)
        assert TARGET not in one.node.targets()
        async with open_answer(one.node, target, STREAM) as answer:
            await answer.all_parts()
        assert len(answer.done.tokens) == NUM_TOKENS

    simulate(tmp_path, monkeypatch, check, {"memory": "half"}, {"memory": "half"})


@pytest.mark.slow
def test_error_names_the_missing_files(tmp_path, monkeypatch):
    async def check(cluster):
        one, two = cluster.nodes
        assert "no other machine has the model's files" in status_of(cluster)[0]
        cluster.lose(one, silently=False)
        await trio.sleep(1)
        assert two.controller.state.availability().cause is Cause.FILES
        assert "no connected machine shares the files" in str((await Response(two).run()).error)

    simulate(tmp_path, monkeypatch, check, {}, {"is_slow": True}, is_on_hub=False)
