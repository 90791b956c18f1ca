"""From an empty home to a larger model, by following only the terminal or only the web UI."""

import json
import os
import re
import shlex
import shutil
from contextlib import ExitStack, closing

import pytest

from dsdplab.bench.chromium import Browser, find_chromium
from dsdpmodels.files._model_name import ModelName
from reference_nodes.control.suggestions import MODELS, TOOLS
from tests.lan.terminals import Terminal
from tests.support.guest_page import BrowserUser
from tests.support.hub_server import Answer, serve_hub
from tests.support.ports import free_ports
from tests.support.processes import DSDP
from tests.support.scripted_model import write_scripted_model
from tests.support.tiny_gguf import write_gguf

QUESTION = "What is the capital of Australia?"
LOAD_TIMEOUT_S = 1800
MOCK = pytest.param("mock hub", marks=pytest.mark.slow)
REAL = pytest.param("real hub", marks=pytest.mark.campaign)


class User:
    def __init__(self, folder, stack, mock):
        self.folder, self.stack, self.mock = folder, stack, mock
        self.wanted = "" if mock else "SmolLM3"  # A fast machine's first suggestion would download 16 GB.
        self.env = {"HF_HUB_OFFLINE": os.environ["DSDP_TESTS_USER_OFFLINE"], "OLLAMA_MODELS": str(folder / "ollama")}
        if mock:
            write_scripted_model(folder / "hub/acme/first", ["Sydney"])
            for model in (each for each in MODELS if each.tested):
                write_scripted_model(folder / "hub" / ModelName.parse(model.name).hub.repository, ["Canberra"])
            self.hub = stack.enter_context(serve_hub(folder / "hub"))
            self.env |= {"HF_ENDPOINT": self.hub.url, "HF_HUB_OFFLINE": "0"}

    def type(self, line, machine="one"):
        env = self.env | {"DSDP_HOME": str(self.folder / machine), "HF_HUB_CACHE": str(self.folder / machine / "hf")}
        return self.stack.enter_context(closing(Terminal([*DSDP, *shlex.split(line)[1:]], env, line)))

    def start(self, line="dsdp up", machine="one"):
        port, _, _, http_port = free_ports(4)
        line += " --model acme/first --draft-model ngram" * (self.mock and machine == "one")
        node = self.type(f"{line} --no-mdns --interface 127.0.0.1 --port {port} --http {http_port}", machine)
        node.wait_for_output("Press Ctrl-C", LOAD_TIMEOUT_S)
        return node


@pytest.fixture
def user(request, tmp_path):
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, tmp_path, ignore_errors=True)  # pytest would keep gigabytes.
        yield User(tmp_path, stack, request.param == "mock hub")


@pytest.mark.parametrize("user", [MOCK, REAL], indirect=True)
def test_terminal_leads_to_a_larger_model(user):
    node = user.start(user.type("dsdp chat").wait_for_output("`(dsdp up)` starts"))
    listing = user.type(node.wait_for_output("others: (.*)")).wait_for_exit()
    command = node.wait_for_output("larger model +(.*)")
    assert f"\n{command.split()[-1]} * " in listing
    if user.wanted not in command:
        name = re.search(rf"(\S*{user.wanted}\S*) \*", listing)[1]
        command = re.search("`(dsdp up .*)`", listing)[1].replace("NAME", name)
    user.type(command).wait_for_output("answers now", LOAD_TIMEOUT_S)
    answer = user.type(f"dsdp run '{QUESTION}' --no-think --no-mdns").wait_for_exit()
    print(*node.lines, listing, answer, sep="")
    assert "Canberra" in answer


@pytest.mark.skipif(find_chromium() is None, reason="there is no Chromium: see .ci/install")
@pytest.mark.parametrize("user", [MOCK, REAL], indirect=True)
def test_web_ui_leads_to_a_larger_model(user):
    user.start().wait_for_output("dsdp url")
    url = user.type("dsdp url").wait_for_exit().strip()
    with Browser(find_chromium()) as browser:
        browser.size(1280, 800)
        person = BrowserUser(browser)
        person.open(url)
        person.click("acme/first" if user.mock else "Choose a larger model")
        person.sees("Download and use")
        name = browser.js(f"""(() => {{
            const wanted = /{user.wanted}.*B, estimated \\d+ tokens.*Tested with trained weights/;
            const row = [...document.querySelectorAll("#suggested li")].find((each) => wanted.test(each.textContent));
            row.querySelector("button").click();
            return row.firstChild.firstChild.textContent;
        }})()""")
        served = f"{ModelName.parse(name).hub}:q4"
        person.sees(f"{served}\ndefault, loaded", LOAD_TIMEOUT_S)
        person.click("Close")
        person.ask(QUESTION, reasoning="off")
        assert "Canberra" in person.answer()[0]
        assert browser.js("document.querySelector('footer .model').textContent") == served
        assert person.uncaught_errors() == []


@pytest.mark.skipif(find_chromium() is None, reason="there is no Chromium: see .ci/install")
@pytest.mark.parametrize("user", [MOCK], indirect=True)
def test_web_ui_reports_a_failed_download_after_the_rollback(user):
    node = user.start()
    url = user.type("dsdp url").wait_for_exit().strip()
    with Browser(find_chromium()) as browser:
        person = BrowserUser(browser)
        person.open(url)
        person.click("acme/first")
        user.hub.response_hook = lambda request, answer: Answer(503) if len(answer.body) > 50_000 else answer
        person.sees("Tested with trained weights")
        browser.js("document.querySelector('#suggested li:has(b) button').click()")
        browser.until("document.getElementById('model').textContent !== 'acme/first'")
        browser.visit("about:blank")
        node.wait_for_output("the model switch failed", LOAD_TIMEOUT_S)
        person.open(url)
        browser.until("/keeps acme.first.*503/.test(document.getElementById('errors').textContent)")


@pytest.mark.parametrize("user", [MOCK], indirect=True)
def test_suggestions_cover_the_machines_that_may_get_a_model(user):
    first = user.start()
    token = first.wait_for_output(r"dsdp up dsdp-join-\S+")
    user.start(token, "two")
    token = first.wait_for_output(rf"(?!{token})dsdp up dsdp-join-\S+")
    voter = user.start(f"{token} --roles voter", "pinned")
    assert voter.wait_for_output(r"this machine +(.*\S)") == "voter", "it runs no model"
    assert voter.wait_for_output(r"the cluster's model is (\S+)") == "acme/first"
    assert len(json.loads(user.type("dsdp status --no-mdns --json").wait_for_exit())["nodes"]) == 3
    assert "suggested for these 2 machines" in user.type("dsdp models").wait_for_exit()


@pytest.mark.parametrize("user", [MOCK], indirect=True)
def test_suggested_gguf_names_select_one_file(user):
    user.start()
    smallest = [each for each in MODELS if not each.tested][-2:]  # Placement infers their size from their names.
    for model, expected in zip(smallest, ("UD-Q4_K_M", "UD-Q4_K_XL")):
        folder = user.folder / "hub" / ModelName.parse(model.name).hub.repository
        folder.mkdir(parents=True)
        for quantization in ("Q8_0", "UD-Q4_K_M", "UD-Q4_K_XL"):
            write_gguf(folder / f"model-{quantization}.gguf")
        assert f"model-{expected}.gguf answers now" in user.type(f"dsdp up --model {model.name}").wait_for_exit()
    assert {each["state"] for each in json.loads(user.type("dsdp list --json").wait_for_exit())} == {"ready"}


@pytest.mark.parametrize("user", [REAL], indirect=True)
def test_tool_support_matches_the_published_templates(user):
    for model in (each for each in MODELS if each.tested):
        found = json.loads(user.type(f"dsdp show {model.name} --json").wait_for_output(r"(?m)^\{.*"))
        assert (found["calls"] not in (None, "unknown")) == (TOOLS in model.features), found
