"""The programs in the libraries' READMEs draft from another host, with a trained model behind llama-server."""

import json
from contextlib import ExitStack

import httpx
import pytest

from dsdplab.bench._draft_server import _acceptance_rate
from dsdplab.bench._emulated_hosts import can_emulate, linked, open_host
from dsdplab.bench._mix import HELD_OUT
from dsdplab.bench._scaling_conditions import ETHERNET
from dsdplab.bench.alone import decode_side_by_side
from dsdplab.bench.cluster import contracts
from dsdplab.bench.llama_server import open_llama_server
from dsdpmodels.compute import ONE_THREAD
from dsdpmodels.files._hub.cache import HubName, snapshot
from dsdpmodels.files.models_store import locate
from dsdpmodels.loading import load_target
from reference_nodes.display.progress import Progress
from reference_nodes.runtime.offers import load_drafter
from reference_nodes.text.vocabulary import Vocabulary
from tests.lan.terminals import Terminal
from tests.support.libraries import build, needs_toolchains, readme_programs
from tests.support.processes import DSDP
from tests.support.waiting import block_until

TARGET = "HuggingFaceTB/SmolLM2-360M-Instruct"
FOLDER = snapshot(HubName(TARGET))
TEMPERATURE = 0.8

pytestmark = [
    pytest.mark.campaign,
    pytest.mark.model,
    needs_toolchains,
    pytest.mark.skipif(FOLDER is None, reason=f"needs `dsdp pull {TARGET}`"),
    pytest.mark.skipif(not can_emulate(), reason="needs network namespaces"),
]


def replayed_acceptance_rate(http, requests, responses):
    """Return the share of positions at which a sidecar's first draft is the target's token."""
    hits = []
    for contract, response in zip(requests, responses):
        body = {"prompt": contract.prompt, "max_tokens": 100, "temperature": TEMPERATURE, "coupled": True}
        request = http.post("/begin", json=body | {"seed": contract.sampling.seed}).json()["id"]
        for position, token in enumerate(response):
            update = {"id": request, "position": len(contract.prompt), "tokens": response[:position]}
            (result,) = http.post("/step", json={"requests": [update], "wait_ms": 10_000}).json()["results"]
            hits.append(result["drafts"][:1] == [token])
        http.post("/end", json={"id": request})
    return sum(hits) / len(hits)


@pytest.mark.parametrize("language", ["node", "go"])
def test_library_drafts_as_well_as_a_node(language, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    program = build(language, readme_programs(language)[0], tmp_path)
    model = str(FOLDER)
    requests = contracts(Vocabulary(model), HELD_OUT.prompts()[:3], 32, TEMPERATURE, seed=1)
    responses = decode_side_by_side(load_target(locate(model), compute=ONE_THREAD), requests, Progress())
    node_rate = _acceptance_rate(load_drafter("smollm2", model, print, ONE_THREAD).executor, requests, responses)

    with ExitStack() as stack:
        one, two = (stack.enter_context(open_host(number, ETHERNET.mtu)) for number in (1, 2))
        stack.enter_context(linked(one, two, ETHERNET))

        def start(host, *command):
            terminal = Terminal([*host.prefix, *command], {"DSDP_HOME": str(tmp_path / "home")}, str(command))
            stack.callback(terminal.close)
            return terminal

        def dsdp(*arguments):
            return start(one, *DSDP, *arguments, f"--model={model}", "--json")

        def ask():
            run = dsdp("run", "Why is the sky blue?", "-n48", f"-t{TEMPERATURE}", "--seed=1")
            return json.loads(run.wait_for_output(r"\{.*\}"))

        def has_drafts():
            response = ask()
            print(f"live: {response['accepted']} of {response['drafted']} drafts accepted")
            assert response["text"] == expected
            return response["drafted"] > 0

        with two.entered():
            server = stack.enter_context(open_llama_server(locate("smollm2"), 1, 2048, threads=1))
        up = ("up", "--roles=leader,verifier", "--threads=1")
        node = dsdp(*up)
        node.wait_for_output('"ready"')
        expected = ask()["text"]
        start(two, *program, f"{model}/tokenizer.json", server, node.wait_for_output(r"dsdp-join-[\w-]+"))
        for restart in (False, True):
            node = dsdp(*up) if restart else node
            node.wait_for_output('"ready"')
            node.wait_for_output('"linked".*drafter')
            block_until(has_drafts)  # On a busy machine they can all be late, and the leader then pauses the drafter.
            node.interrupt()

        # A live session's counts depend on timing, so a sidecar takes the node's place and replays the responses.
        dsdp("sidecar", "--port=7171").wait_for_output('"linked"')
        with one.entered(), httpx.Client(base_url="http://127.0.0.1:7190/drafts", timeout=60, trust_env=False) as http:
            rate = replayed_acceptance_rate(http, requests, responses)
    print(f"acceptance rate: {rate:.3f} in {language}, {node_rate:.3f} in a node")
    assert rate >= 0.9 * node_rate
