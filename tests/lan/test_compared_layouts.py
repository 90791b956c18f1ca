"""Run the commands that `dsdp sim plan --model` prints, and plan again from the running cluster."""

import contextlib
import json

import pytest

from tests.lan.deployments import token_source
from tests.lan.fresh_machines import FreshMachines
from tests.lan.lan import why_no_namespaces
from tests.lan.namespaces import open_namespaces
from tests.support.tiny_gguf import write_gguf
from tests.support.waiting import block_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(bool(why_no_namespaces()), reason=f"needs network namespaces: {why_no_namespaces()}"),
]
MODEL, MACHINES = "acme/tiny-GGUF", ("one", "two")
TEMPLATE = "{% for message in messages %}{{ message.content }}{% endfor %}"
SHORT = "--prompt-tokens 8 --output-tokens 16 --json"
EXPECTED_ROLES = {
    "pool": [{"verifier"}, {"stage"}],
    "copies": [{"verifier"}, {"verifier"}],
    "remote drafter": [{"verifier"}, {"drafter"}],
}


@pytest.mark.parametrize("layout", EXPECTED_ROLES)
def test_printed_commands_start_the_layout(layout, tmp_path):
    (tmp_path / "hub" / MODEL).mkdir(parents=True)
    write_gguf(tmp_path / "hub" / MODEL / "tiny-F32.gguf", layers=6, fields={"tokenizer.chat_template": TEMPLATE})
    with contextlib.ExitStack() as stack:
        machines = FreshMachines(stack.enter_context(open_namespaces(MACHINES, None)), tmp_path, stack)
        machines.serve_hub(tmp_path / "hub", stack)

        def output(line):
            return json.loads(machines.type("one", line).wait_for_exit().splitlines()[-1])

        draft = f"--draft-model {MODEL}" * (layout == "remote drafter")
        plan = output(f"dsdp sim plan --model {MODEL} {draft} --machine ddr4-desktop --machine ddr4-desktop {SHORT}")
        first, second = next(each["commands"] for each in plan["predictions"] if each["layout"] == layout)
        token = token_source(machines.type("one", first["command"]))
        machines.type("two", second["command"].replace("TOKEN", token()))

        def has_roles():
            nodes = sorted(output("dsdp status --json")["nodes"], key=lambda node: -node.get("uptime_s", 0))
            held = [{model["role"] for model in node.get("models", ())} for node in nodes]
            # Until the pool is ready, the first machine has the same roles with the whole model.
            is_pending = layout == "pool" and not all(node.get("group") or node.get("stage") for node in nodes)
            return len(held) == 2 and all(map(set.issubset, EXPECTED_ROLES[layout], held)) and not is_pending

        block_until(has_roles, what=f"the machines are a {layout}")
        machines.wait_until_ready("one")
        assert output("dsdp run hi -n 8 --json")["tokens"] > 0
        larger = output(f"dsdp sim plan --cluster --machine rtx-3090 {SHORT}")["question"]
        assert larger["model"].startswith(MODEL)
        assert [bool(each["name"]) for each in larger["machines"]] == [True, True, False]
        assert bool(larger["machines"][0]["forward_s"]) == (layout != "pool")
