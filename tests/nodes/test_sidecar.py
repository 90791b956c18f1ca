"""`dsdp sidecar`: drafts for another engine, over HTTP."""

import copy
import json
import statistics
import time
from contextlib import ExitStack, asynccontextmanager
from functools import partial

import httpx
import pytest
import trio
from trio.testing import MockClock

from dsdplab.bench.random_models import random_model, write_folder
from dsdpmodels.files._hub.cache import HubName, snapshot
from dsdproto.registry import Role
from dsdproto.roles._external_verifier import ExternalVerifier
from reference_nodes.cli.main import main
from reference_nodes.config import NodeConfig
from reference_nodes.engine._sidecar import Sidecar
from reference_nodes.engine._sidecar_http import MAX_WAIT_MS, handle
from reference_nodes.engine.process import leader_config, offer_of
from reference_nodes.http.access import Access
from reference_nodes.node import open_node
from tests.support.live_nodes import TARGET, contract, drafter, in_trio, vocabulary
from tests.support.manual import DOCS, section
from tests.support.printed_commands import BLOCK
from tests.support.processes import DSDP, read_events, spawn
from tests.support.simulated_cluster import target_only

IDLE_TIMEOUT_S = 100
CONTEXT = 64
TRAINED = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
TRAINED_FOLDER = snapshot(HubName(TRAINED))
BEGIN = {"prompt": [1, 2, 3], "max_tokens": 100}


@asynccontextmanager
async def open_sidecar(api_key=None):
    """Yield an in-memory HTTP client, and the leader of a sidecar with room for two requests."""
    size, digest = vocabulary()
    offer = {"name": "engine", "vocabulary_size": size, "vocabulary_digest": digest.hex(), "max_context": CONTEXT}
    verifier = ExternalVerifier(offer_of(offer), 4)
    roles = (Role.CLIENT, Role.LEADER, Role.VERIFIER)
    config = NodeConfig(roles=roles, host=None, plain_loopback=True, leader=leader_config(4, 2))
    async with open_node(config, seats=verifier) as node:
        sidecar = Sidecar(node, verifier, IDLE_TIMEOUT_S)
        node.nursery.start_soon(sidecar.expire_requests)
        transport = httpx.ASGITransport(partial(handle, sidecar, Access(api_key)))
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost/drafts") as http:
            yield http, node.host.machine.roles[Role.LEADER]


async def begin(http):
    return (await http.post("/begin", json=BEGIN)).json()["id"]


async def step_errors(http, *updates):
    requests = [dict(zip(("id", "position", "tokens"), update)) for update in updates]
    response = await http.post("/step", json={"requests": requests})
    return [result.get("error", {}).get("code") for result in response.json()["results"]]


@in_trio
async def test_steps_can_be_retried_and_errors_affect_only_their_request():
    async with open_sidecar() as (http, leader):
        request = await begin(http)
        assert await step_errors(http, ("other", 3, [7]), (request, 3, [7])) == ["request_not_found", None]
        assert await step_errors(http, (request, 3, [7])) == [None]
        assert await step_errors(http, (request, 3, [7, 8])) == [None]
        for position, tokens in ((6, [9]), (3, [7]), (4, [9, 9])):
            assert await step_errors(http, (request, position, tokens)) == ["position_mismatch"]
        assert await step_errors(http, (request, 5, [9] * CONTEXT)) == ["context_length_exceeded"]
        assert [session.trie.position for session in leader.sessions.values()] == [5]


def test_only_abandoned_requests_expire():
    async def run():
        async with open_sidecar() as (http, leader):
            abandoned = await begin(http)
            active = await begin(http)
            assert (await http.post("/begin", json=BEGIN)).status_code == 503
            clock.autojump_threshold = 0
            for _ in range(2):
                await trio.sleep(0.9 * IDLE_TIMEOUT_S)
                assert await step_errors(http, (active, 3, [])) == [None]
            assert await step_errors(http, (abandoned, 3, []), (active, 3, [7])) == ["request_not_found", None]
            assert [session.trie.position for session in leader.sessions.values()] == [4]
            await http.post("/end", json={"id": active})
            assert not leader.sessions
            assert await begin(http)

    clock = MockClock()
    trio.run(run, clock=clock)


@in_trio
async def test_invalid_fields_are_refused_by_name():
    invalid = {
        "prompt": [None, [], [-1], [True], [2**30], [[1]], "text", [1] * CONTEXT],
        "max_tokens": [None, 0, 2**32],
        "stop_tokens": [[2**30], list(range(65))],
        "temperature": [-1, 1e99, "1"],
        "top_k": [-1, 2**31],
        "top_p": [0, 2],
        "seed": [-1, 2**64],
        "max_drafters": [2**16],
        "coupled": [1],
        "unknown": [1],
    }
    async with open_sidecar() as (http, leader):
        for name, values in invalid.items():
            for value in values:
                response = await http.post("/begin", json=BEGIN | {name: value})
                assert response.status_code == 400, (name, value)
                assert name in response.json()["error"]["message"]
        assert not leader.sessions
        update = {"id": await begin(http), "position": 3, "tokens": []}
        for requests in (None, [1], [{}], [update, update], [update | {"position": -1}], [update | {"tokens": [0.5]}]):
            assert (await http.post("/step", json={"requests": requests})).status_code == 400, requests


@pytest.mark.parametrize(
    ("key", "headers", "status"),
    [
        ("secret", {}, 401),
        ("secret", {"Authorization": "Bearer secret"}, 200),
        (None, {"Origin": "https://example.com"}, 403),
        (None, {"Host": "example.com"}, 403),
        (None, {"Content-Length": str(2**30)}, 413),
    ],
)
@in_trio
async def test_access_rules_and_limits_are_those_of_a_node(key, headers, status):
    async with open_sidecar(key) as (http, _):
        assert (await http.post("/begin", json=BEGIN, headers=headers)).status_code == status


@pytest.fixture
def start_sidecar(tmp_path):
    """Return a function that starts a drafter and a sidecar, and returns both processes and the sidecar's URL."""
    with ExitStack() as stack:

        def start(*arguments, until):
            command = [*DSDP, *arguments, "--home", str(tmp_path)]
            command += ["--interface", "127.0.0.1", "--no-mdns", "--json"]
            process = stack.enter_context(spawn(command))
            return process, read_events(process, "ready", until)["ready"]

        def start_both(target, draft):
            assert main(["init", "--home", str(tmp_path)]) == 0
            node, ready = start(
                "serve", "--roles=drafter", f"--model={target}", f"--draft-model={draft}", until="ready"
            )
            peer = f"--peer=127.0.0.1:{ready['port']}"
            sidecar, ready = start("sidecar", f"--model={target}", "--name=client", "--http=0", peer, until="linked")
            return node, sidecar, ready["api"]

        yield start_both


def test_command_supplies_drafts_and_survives_its_drafter(start_sidecar):
    session = contract(max_tokens=200)
    sequence = [*session.prompt, *target_only(session)]
    node, sidecar, url = start_sidecar(TARGET, drafter(1, 1.0))
    with httpx.Client(base_url=url, timeout=60, trust_env=False) as http:
        request = http.post("/begin", json={"prompt": session.prompt, "max_tokens": 200}).json()["id"]

        def step(position, tokens):
            body = {"requests": [{"id": request, "position": position, "tokens": tokens}], "wait_ms": MAX_WAIT_MS}
            return http.post("/step", json=body | {"min_drafts": 6}).json()["results"]

        for start in range(len(session.prompt), 100, 7):
            end = start + 7
            assert step(start, sequence[start:end]) == [{"drafts": sequence[end : end + 6]}]
        assert http.get(url).json() == {"requests": 1, "drafters": 1}
        node.kill()
        assert any(json.loads(line)["event"] == "unlinked" for line in sidecar.stdout)
        assert step(end, [sequence[end] ^ 1]) == [{"drafts": []}]
    sidecar.terminate()
    assert sidecar.wait() == 0


def documented_engine(url):
    """Return the globals of the manual's program."""
    ((_, program),) = BLOCK.findall(section("extend.md", "A complete engine"))
    engine = {"__name__": "engine"}
    exec(program.replace("127.0.0.1:7190", url.split("/")[2]), engine)
    return engine


@pytest.mark.slow
def test_documented_engine_keeps_its_greedy_text(start_sidecar, tmp_path):
    torch = pytest.importorskip("torch")
    pytest.importorskip("transformers")
    folder = tmp_path / "model"
    # Drafters stop early where they are unsure, as a random model always is without a sharper output layer.
    model = random_model("llama")
    model.lm_head.weight.data *= 64
    write_folder(model, folder)
    draft = copy.deepcopy(model)
    draft.lm_head.weight.data[::8] = 0  # It never proposes these tokens, so some drafts are rejected.
    write_folder(draft, tmp_path / "draft")
    _, _, url = start_sidecar(folder, tmp_path / "draft")
    engine = documented_engine(url)
    expected = [5, 6, 7]
    for _ in range(40):
        expected.append(int(model(torch.tensor([expected])).logits[0, -1].argmax()))
    output, passes = engine["generate"](model, expected[:3], 40, stop_tokens=[], wait_ms=MAX_WAIT_MS, min_drafts=3)
    assert output == expected[3:]
    assert len(output) >= 2 * passes


def timed(function, *arguments, **options):
    start = time.perf_counter()
    return function(*arguments, **options), time.perf_counter() - start


@pytest.mark.campaign
@pytest.mark.model
@pytest.mark.skipif(TRAINED_FOLDER is None, reason=f"needs `dsdp pull {TRAINED}`")
def test_sidecar_with_a_trained_model(start_sidecar):
    """It also prints the figures of docs/benchmarks.md."""
    torch = pytest.importorskip("torch")
    _, _, url = start_sidecar(TRAINED_FOLDER, "smollm2:q4")
    engine = documented_engine(url)
    tokenizer = engine["AutoTokenizer"].from_pretrained(TRAINED_FOLDER)
    model = engine["AutoModelForCausalLM"].from_pretrained(TRAINED_FOLDER, dtype=torch.float32)
    alone = partial(model.generate, do_sample=False)
    alone(torch.tensor([[1, 2]]), max_new_tokens=2)
    num_tokens = num_passes = 0
    speedups = []
    for line in (DOCS / "benchmark-prompts.jsonl").read_text("utf-8").splitlines()[:3]:
        chat = [{"role": "user", "content": json.loads(line)["prompt"]}]
        prompt = tokenizer.apply_chat_template(chat, add_generation_prompt=True)["input_ids"]
        expected, alone_s = timed(alone, torch.tensor([prompt]), max_new_tokens=48)
        engine["sidecar"].close()  # The server closes idle connections.
        stop = [tokenizer.eos_token_id]
        (output, passes), seconds = timed(engine["generate"], model, prompt, 48, stop, wait_ms=100, min_drafts=3)
        assert output == expected[0, len(prompt) :].tolist()
        print(f"{len(output)} tokens in {passes} passes: {seconds:.1f} s, and {alone_s:.1f} s without drafts")
        num_tokens += len(output)
        num_passes += passes
        speedups.append(alone_s / seconds)
    request = engine["call"]("begin", prompt=prompt, max_tokens=100)["id"]
    updates = [{"id": request, "position": n, "tokens": [token]} for n, token in enumerate(output[:-1], len(prompt))]
    call_s = statistics.median(timed(engine["call"], "step", requests=[update])[1] for update in updates)
    print(f"{num_tokens / num_passes:.2f} tokens per pass; {1000 * call_s:.2f} ms per call")
    print(f"speedup {statistics.geometric_mean(speedups):.2f} with {torch.get_num_threads()} threads")
    assert num_tokens >= 2 * num_passes
