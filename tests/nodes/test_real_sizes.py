"""Every way to move bulk data ends each request with its answer, at published widths and from 5 Mbit/s to 10 Gbit/s.

The role machines, connections and a pool's llama.cpp verifier are real. The clock, the links and the time that a pass
takes are simulated. With `-s`, the tests of long prefills print their figures.
"""

from dataclasses import replace
from itertools import pairwise, product

import pytest

from dsdpmodels.base import TreeRequest
from dsdpmodels.tm1 import Tm1Target, parse_options
from dsdproto._images import make_image, with_images
from dsdproto.registry import MAX_IMAGE_BYTES, MAX_IMAGE_ROWS, Role
from dsdproto.testmodel import LAYERS
from tests.models.pools import DEEP, open_part
from tests.models.popular_gguf import popular_gguf
from tests.models.shared_context import FAST
from tests.support.mock_gpu import GIB, MockGpu, install
from tests.support.real_sizes import models
from tests.support.real_sizes.models import SIZES
from tests.support.real_sizes.scenario import FASTEST, MAX_PROMPT, SLOWEST, Scenario
from tests.support.samples import sampled

pytest.importorskip("xllamacpp")
DENSE, RECURRENT, WINDOWED = KINDS = "llama-3.1-8b", "qwen3.8-27b", "gpt-oss-20b"
GPU_SPEEDS, CPU_SPEEDS = (200, 10_000), (20, 500)
"""Tokens per second of a machine's share of a prefill."""
SMALL, WIDEST = "Granite 3.3 8B", "Llama 3.1 405B"
VERIFIER_LAYER = 8


@pytest.fixture(scope="module")
def last_layers(tmp_path_factory):
    """Return a function that loads the verifier's layers of a narrow model, on a GPU that computes nothing."""
    folder, parts = tmp_path_factory.mktemp("sizes"), {}

    def load(name):
        if name not in parts:
            layout = replace(DEEP[name], keys=DEEP[name].keys | {"context_length": models.CACHE_TOKENS})
            layers, compute = range(VERIFIER_LAYER, len(layout.layers)), replace(FAST, device="cuda")
            parts[name] = open_part(popular_gguf(folder, name, "F32", layout), layers, compute, models.CACHE_TOKENS)
        return parts[name]

    with pytest.MonkeyPatch.context() as patch:
        install(patch, MockGpu(24 * GIB, computes=False))
        yield load


def start_pool(scenario, part, spare=False):
    """Return the machine that takes requests, and the verifier's state machine."""
    verifier = models.PoolVerifier(part, scenario.size, scenario.row_s(*GPU_SPEEDS))
    cuts = [*range(scenario.machines - 1), VERIFIER_LAYER]
    ranges = [range(*bounds) for bounds in pairwise(cuts)]
    stages = [models.PoolStage(verifier, layers, scenario.size, scenario.row_s(*GPU_SPEEDS)) for layers in ranges]
    if spare:
        stages.append(models.PoolStage(verifier, ranges[-1], scenario.size, scenario.row_s(*GPU_SPEEDS)))
    return start_split(scenario, verifier, stages)


def start_split(scenario, verifier, stages):
    leader = scenario.rng.randrange(scenario.machines)
    machines = [scenario.start(at, model, at == leader) for at, model in enumerate([verifier, *stages])]
    scenario.settle()
    return machines[leader], machines[0].machine.roles[Role.VERIFIER]


def ask_users(scenario, machine):
    for _ in range(scenario.rng.randint(1, 4)):
        scenario.ask(machine, scenario.prompt(), scenario.rng.choice([0, scenario.draw(0.1, 100)]))


def check_tm1_answers(scenario):
    target = Tm1Target(parse_options(models.OPTIONS), max_context=models.MAX_CONTEXT)
    for request in scenario.requests.values():
        text = [*with_images(request.contract.prompt, request.contract.images or ())]
        for token in request.tokens:
            assert token == target.score([TreeRequest(0, text)])[0].row(0).argmax()
            text.append(token)


def prefill_over_bound(scenario, machine, length):
    """Return the time to a lone prompt's first token, over that of the slowest machine or link for its rows alone."""
    network = scenario.network
    row_s = [model.row_s for each in network.nodes.values() for model in each.models.values()]
    verifier = next(iter(network.nodes))
    row_s += [8 * scenario.size.row_bytes / wire.bits_per_s for ends, wire in network.wires.items() if verifier in ends]
    request = scenario.ask(machine, scenario.prompt(length), max_tokens=1)
    scenario.finish()
    ratio = request.wait_s / (length * max(row_s))
    print(f"{length} tokens take {request.wait_s:.1f} s, which is {ratio:.3f} times the bound")
    return ratio


def start_copies(scenario, names, leads=False, speeds=CPU_SPEEDS):
    copies = [scenario.start(name, models.WholeModel(scenario.size, scenario.row_s(*speeds)), leads) for name in names]
    scenario.settle()
    return copies


def verifiers(scenario):
    return [each.machine.roles[Role.VERIFIER] for each in scenario.network.nodes.values() if each.models]


def continue_elsewhere(scenario, lengths):
    """Run chats on one machine, drain it, and continue them. Return the positions that were not computed again."""
    leader = scenario.start("leader", leads=True)
    (first,) = start_copies(scenario, [0])
    prompts = [scenario.prompt(length) for length in lengths]
    for prompt in prompts:
        scenario.ask(leader, prompt)
    scenario.finish()
    start_copies(scenario, range(1, scenario.machines))
    first.perform(first.machine.leave(1e5, first.now))
    for prompt in prompts:
        scenario.ask(leader, prompt + scenario.prompt(20), after_s=1)
    scenario.finish()
    check_tm1_answers(scenario)
    return sum(each.exchange.counters.adopted for each in verifiers(scenario))


def ask_about_images(scenario, row_counts):
    """Send each user's image from a leader to verifiers on other machines, and return the requests."""
    leader = scenario.start("leader", leads=True)
    start_copies(scenario, range(1, scenario.machines), speeds=GPU_SPEEDS)
    for user, rows in enumerate(row_counts):
        image = make_image(4, 1, rows, bytes([user, 1]) * rows * scenario.size.width)
        scenario.ask(leader, scenario.prompt(rows + 8), images=(image,))
    scenario.finish()
    check_tm1_answers(scenario)
    return [*scenario.requests.values()]


def seeds(*sample):
    return lambda test: pytest.mark.slow(pytest.mark.parametrize("seed", sampled(range(12), *sample))(test))


# ---------------------------------------------------------------- pools


@pytest.mark.parametrize("bits_per_s", [SLOWEST, FASTEST])
def test_the_widest_pool_answers_beside_a_spare(last_layers, bits_per_s):
    scenario = Scenario(0, WIDEST, 3, bits_per_s, tokens_per_s=200)
    machine, head = start_pool(scenario, last_layers(DENSE), spare=True)
    scenario.ask(machine, scenario.prompt(700))
    scenario.finish()
    assert head.group.losses == 0


def test_a_chat_preempts_a_long_prefill(last_layers):
    scenario = Scenario(0, SMALL, 2, 100e6, tokens_per_s=2000)
    machine, _ = start_pool(scenario, last_layers(DENSE))
    document = scenario.ask(machine, scenario.prompt(8000))
    chat = scenario.ask(machine, scenario.prompt(20), after_s=2)
    scenario.finish()
    assert chat.wait_s < 3 and document.wait_s > 10


@pytest.mark.usual(f"{DENSE}-2-8000")
@pytest.mark.parametrize(("name", "machines", "length"), [(DENSE, 2, 8000), *product(KINDS, [4], [16_000])])
def test_a_long_prefill_overlaps_machines_and_links_of_equal_speed(last_layers, name, machines, length):
    """That is the worst case, because each of them adds its whole share whenever the pipeline fills or drains."""
    scenario = Scenario(0, SMALL, machines, 100e6, tokens_per_s=100e6 / 8 / SIZES[SMALL].row_bytes)
    machine, _ = start_pool(scenario, last_layers(name))
    assert prefill_over_bound(scenario, machine, length) < 1.3


@seeds(0, 1, 2)
def test_a_long_prefill_keeps_the_slowest_machine_or_link_busy(last_layers, seed):
    scenario = Scenario(seed)
    machine, _ = start_pool(scenario, last_layers(KINDS[seed % 3]))
    assert prefill_over_bound(scenario, machine, scenario.rng.randint(MAX_PROMPT // 2, MAX_PROMPT)) < 1.3


@seeds(2, 3, 4)
def test_a_pool_answers_every_user(last_layers, seed):
    scenario = Scenario(seed)
    machine, head = start_pool(scenario, last_layers(KINDS[seed % 3]), spare=seed % 2)
    ask_users(scenario, machine)
    scenario.finish()
    assert head.group.losses == 0


# ---------------------------------------------------------------- other transfers


@seeds(2, 3)
def test_a_cpu_pipeline_answers_every_user(seed):
    scenario = Scenario(seed)
    ranges = [range(*bounds) for bounds in pairwise([*range(scenario.machines), LAYERS])]
    ranges += ranges[-1:] * (seed % 2)  # a spare
    first, *stages = (models.PipelinePart(layers, scenario.size, scenario.row_s(*CPU_SPEEDS)) for layers in ranges)
    machine, head = start_split(scenario, first, stages)
    ask_users(scenario, machine)
    scenario.finish()
    check_tm1_answers(scenario)
    assert head.group.losses == 0


def test_the_widest_model_shares_a_prefill():
    scenario = Scenario(0, WIDEST, 2, FASTEST, tokens_per_s=20)
    first, _ = start_copies(scenario, range(2), leads=True)
    scenario.ask(first, scenario.prompt(600))
    scenario.finish()
    check_tm1_answers(scenario)
    assert sum(each.pipeline.positions for each in verifiers(scenario)) > 400


@seeds(2, 3)
def test_shared_prefills_answer_every_user(seed):
    scenario = Scenario(seed)
    first, *_ = start_copies(scenario, range(scenario.machines), leads=True)
    ask_users(scenario, first)
    scenario.finish()
    check_tm1_answers(scenario)


@pytest.mark.parametrize(("bits_per_s", "tokens_per_s"), [(FASTEST, 20), (1.5e6, 2)])
def test_a_chat_takes_its_kv_cache_along(bits_per_s, tokens_per_s):
    """On the slow link, the fetcher's grants are further apart than the holder's timeout."""
    assert continue_elsewhere(Scenario(0, SMALL, 2, bits_per_s, tokens_per_s), [400]) >= 64


@seeds(2, 3, 5)
def test_cache_transfers_answer_every_user(seed):
    scenario = Scenario(seed)
    continue_elsewhere(scenario, [None] * scenario.rng.randint(1, 2))


def test_a_small_image_overtakes_large_ones_that_outlast_the_leader_s_timeout():
    *large, small = ask_about_images(Scenario(0, WIDEST, 2, 2e6), [512] * 7 + [16])
    assert small.wait_s < 30 and min(each.wait_s for each in large) > 400


@seeds(2, 3, 4)
def test_images_reach_their_verifiers(seed):
    scenario = Scenario(seed)
    most = min(MAX_IMAGE_ROWS, MAX_IMAGE_BYTES // (2 * scenario.size.width))
    ask_about_images(scenario, [int(scenario.draw(16, most)) for _ in range(scenario.rng.choice([1, 4, 8]))])
