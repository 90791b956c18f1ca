"""A prompt with images gives the same tokens with and without drafts, split over machines, and after failover."""

from contextlib import closing
from dataclasses import replace

import pytest
import trio

from dsdplab.bench._pictures import draw_picture
from dsdpmodels._vision import open_encoder
from dsdpmodels.compute import Compute
from dsdpmodels.files._hub.cache import HubName, is_whole
from dsdpmodels.files.models_store import locate
from dsdpmodels.files.tokens import Text
from dsdproto._images import ImageToken, with_placeholders
from dsdproto.registry import Role
from dsdproto.roles import _pipeline_stages
from dsdproto.roles.client import Committed
from dsdproto.sampling import SamplingParameters
from reference_nodes.client import make_contract, open_session
from tests.support.live_nodes import BackgroundNode, LiveCluster, VerdictGate, vocabulary
from tests.support.waiting import until

GATEWAY_ROLES = (Role.CLIENT, Role.LEADER)
PRETRAINED_MODEL = "HuggingFaceTB/SmolVLM-500M-Instruct"
COMPUTE = Compute(threads=1)


async def open_inner_nursery(task_status):
    async with trio.open_nursery() as nursery:
        task_status.started(nursery)
        await trio.sleep_forever()


def verifier_offers(node):
    links = node.host.machine.links.values()
    return [offer for link in links for offer in link.peer.models if offer.role == Role.VERIFIER]


async def generate(node, contract, drafters=0, interrupt=None):
    """Return each token with its logprobs, which show differences that sampling would hide."""
    async with open_session(node, contract, max_drafters=drafters, logprobs=5, domain=bytes(32)) as session:
        if interrupt is not None:
            await interrupt()
        blocks = [item async for item in session if isinstance(item, Committed)]
    return [pair for block in blocks for pair in zip(block.tokens, block.logprobs, strict=True)]


async def check_same_tokens(home, model, prompt, images, draft):
    testbed = LiveCluster.create(home)
    async with trio.open_nursery() as nursery:
        leader = (await BackgroundNode.start(nursery, testbed.config(*GATEWAY_ROLES))).node

        async def start(role, peer=leader, nursery=nursery, **options):
            options["draft_for" if role is Role.DRAFTER else "target"] = model
            config = testbed.config(role, peers=(str(peer.address),), compute=COMPUTE, **options)
            return await BackgroundNode.start(nursery, config)

        verifier_nursery = await nursery.start(open_inner_nursery)
        unsplit = await start(Role.VERIFIER, nursery=verifier_nursery)
        await until(lambda: verifier_offers(leader))
        contract = make_contract(
            vocabulary(model),
            prompt,
            max_tokens=48,
            sampling=SamplingParameters.from_floats(0.8),
            model=verifier_offers(leader)[0].name,
            images=images,
        )
        expected = await generate(leader, contract)
        assert await generate(leader, replace(contract, images=None)) != expected

        gate = VerdictGate(unsplit.node, leader)
        await start(Role.DRAFTER, draft=draft)
        await leader.wait_for(Role.DRAFTER)
        drafted = await generate(leader, contract, drafters=1)
        assert drafted == expected
        assert unsplit.node.host.machine.roles[Role.VERIFIER].counters.nodes > 0

        head = await start(Role.VERIFIER, layers="0:1")

        async def fail_over():
            await gate.stopped()
            await start(Role.STAGE, head.node, layers="1:")  # Until now, the head offered no model.
            await until(lambda: len(verifier_offers(leader)) == 2)
            verifier_nursery.cancel_scope.cancel()
            gate.resume()

        gate.stop(len(prompt) + len(expected) // 2)
        assert await generate(leader, contract, interrupt=fail_over) == expected
        assert head.node.host.machine.roles[Role.VERIFIER].counters.verdicts > 0
        assert await generate(leader, contract, drafters=1) == expected
        nursery.cancel_scope.cancel()


@pytest.mark.usual("gemma-3")
@pytest.mark.parametrize("family", ["smolvlm", "qwen-3.5", "gemma-3", "gemma-4-31b"])
def test_random_models(tmp_path, monkeypatch, family):
    from tests.support.vision_models import HIDDEN, TinyVision

    monkeypatch.setattr(
        _pipeline_stages, "PIECE", 4 * HIDDEN * 5
    )  # Each image then spans more ROWS than may be unanswered.
    tiny = TinyVision(family, tmp_path / "model")
    inputs, _ = tiny.reference([(4, 7), (6, 5)])
    images = dict.fromkeys(token.image for token in inputs if isinstance(token, ImageToken))
    model = str(tiny.folder.path)
    trio.run(check_same_tokens, tmp_path, model, with_placeholders(inputs), tuple(images), model)


@pytest.mark.campaign
@pytest.mark.skipif(not is_whole(HubName(PRETRAINED_MODEL)), reason=f"needs dsdp pull {PRETRAINED_MODEL}")
def test_trained_model(tmp_path):
    files = locate(PRETRAINED_MODEL)
    with closing(open_encoder(files, COMPUTE)) as encoder:
        picture = encoder.encode(draw_picture(1, (640, 480)), "low")
    text = Text(files.path)
    before = text.encode("User:")
    prompt = (*before, *picture.tokens, *text.encode("Describe this image in detail.\nAssistant:"))
    images = [replace(image, position=image.position + len(before)) for image in picture.images]
    trio.run(check_same_tokens, tmp_path, PRETRAINED_MODEL, prompt, images, f"{PRETRAINED_MODEL}:q4")
