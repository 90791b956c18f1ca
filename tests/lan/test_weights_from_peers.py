"""A machine with an empty home joins a cluster that serves a local file. Its network has no route to any hub."""

import contextlib
import json
import shutil

import numpy as np
import pytest
from gguf import GGMLQuantizationType, quantize

from tests.lan.fresh_machines import FreshMachines
from tests.lan.lan import why_no_namespaces
from tests.lan.namespaces import open_namespaces
from tests.support.tiny_gguf import HIDDEN, bfloat, llama_tensors, write_gguf

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(bool(why_no_namespaces()), reason=f"needs network namespaces: {why_no_namespaces()}"),
]
MACHINES = ("one", "two", "three")
TEMPLATE = "{% for message in messages %}{{ message.content }}{% endfor %}"
JOIN = r"dsdp up dsdp-join-\S+"
NGRAM = " --draft-model ngram"


def write_model(path, width=256, seed=0):
    """Write six Q8_0 layers of about 400 * ``width`` bytes each."""
    kind = GGMLQuantizationType.Q8_0
    rng = np.random.default_rng(seed)
    up = quantize(bfloat(rng, width, HIDDEN, scale=0.05), kind)
    wide = {"ffn_gate": up, "ffn_up": up, "ffn_down": up.reshape(HIDDEN, -1)}
    matrices = {name: tensor for name, tensor in llama_tensors(seed, 6).items() if tensor.ndim == 2}
    tensors = {name: wide.get(name.split(".")[-2], quantize(tensor, kind)) for name, tensor in matrices.items()}
    fields = {"llama.feed_forward_length": width, "tokenizer.chat_template": TEMPLATE}
    path.parent.mkdir()
    return write_gguf(path, layers=6, fields=fields, tensors=tensors, raw=dict.fromkeys(tensors, kind))


@contextlib.contextmanager
def offline_machines(folder, memory=None):
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        machines = FreshMachines(stack.enter_context(open_namespaces(MACHINES, None)), folder, stack, memory)
        for name in MACHINES:
            # Nothing listens at this address in the machine's own namespace.
            hub = {"HF_HOME": str(folder / name / "hf"), "HF_ENDPOINT": "http://127.0.0.1:1", "HF_HUB_OFFLINE": "0"}
            machines.environment[name] |= hub
        yield machines


def ask(machines, name, terminal):
    return machines.ask(name, terminal.wait_for_output(r"API +(http\S+)"), "my", 12)[0]


def test_both_machines_serve_identical_text(tmp_path):
    old = write_model(tmp_path / "old" / "my.gguf")
    new = write_model(tmp_path / "new" / "my.gguf", seed=1)
    with offline_machines(tmp_path) as machines:
        first = machines.type("one", f"dsdp up --model {old}{NGRAM}")
        expected = ask(machines, "one", first)
        second = machines.type("two", first.wait_for_output(JOIN))
        assert ask(machines, "two", second) == expected
        # With three machines, placement loads a second copy even of a model this small.
        machines.type("three", first.wait_for_output(rf"(?s)joined .*({JOIN})") + " --roles voter")
        second.wait_for_output("downloading my from peers")
        second.wait_for_output(r"this machine .*verifier")
        machines.type("one", f"dsdp up --model {new}").wait_for_exit()
        changed = ask(machines, "one", first)
        second.wait_for_output(r"(?s)model is now my.*downloading my from peers.*\bloading my")
        first.interrupt()
        assert ask(machines, "two", second) == changed != expected


def test_a_stage_gets_only_its_layers(tmp_path):
    model = write_model(tmp_path / "files" / "my.gguf", 150_016)
    with offline_machines(tmp_path, {"one": 440_000_000, "two": 440_000_000}) as machines:
        whole = machines.type("three", f"dsdp up --model {model}{NGRAM}")
        first = machines.type("one", f"dsdp up --model {model}{NGRAM}")
        first.wait_for_output("it can hold only layers 0 to")
        second = machines.type("two", first.wait_for_output(JOIN))
        second.wait_for_output("downloading layers .* of my from peers")
        first.wait_for_output("serves .*my")
        assert ask(machines, "one", first) == ask(machines, "two", second) == ask(machines, "three", whole)
        (mark,) = (tmp_path / "two").rglob("part-*/dsdp-model.json")
        ranges = json.loads(mark.read_text())["held"]["model.gguf"]["ranges"]
        assert sum(end - start for start, end in ranges) < 0.7 * model.stat().st_size
