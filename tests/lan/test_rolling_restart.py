"""Three machines behind nginx are drained and restarted in turn, and no user notices."""

import base64
import json
import random
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial

import anthropic
import httpx
import ollama
import openai
import pytest

from dsdplab.bench._pictures import draw_picture
from tests.lan.programs import needs
from tests.lan.terminals import Terminal
from tests.support import tiny_hf
from tests.support.manual import section
from tests.support.ports import free_ports
from tests.support.printed_commands import BLOCK
from tests.support.processes import DSDP
from tests.support.waiting import HANG_TIMEOUT_S, block_until

SEED = 7
NUM_USERS = 20
MAX_TOKENS = 60
BUDGET = 30
TEMPLATE = (
    "{% for m in messages %}{{ m.role }}:{% if m.content is string %}{{ m.content }}{% else %}"
    "{% for p in m.content %}{{ '<image>' if p.type == 'image' else p.text }}{% endfor %}{% endif %}\n{% endfor %}"
    "{% if add_generation_prompt %}assistant:<think>{% if not enable_thinking %}</think>{% endif %}{% endif %}"
)
WITHOUT_EXTRAS = [
    sys.executable,
    "-c",
    "import sys; sys.modules.update(torch=None, transformers=None, xllamacpp=None); "
    "from reference_nodes.cli.main import main; sys.exit(main())",
]


def write_models(folder):
    from tests.support.vision_encoders import with_processor
    from tests.support.vision_models import TinyVision

    models = with_processor(TinyVision("smolvlm", folder / "first")).path, folder / "second"
    tiny_hf.write_folder(models[1])
    for model in models:
        (model / "chat_template.jinja").write_text(TEMPLATE)
    return models


def ask_openai(client, model, text, image, budget):
    content = [{"type": "text", "text": text}]
    if image:
        content.append({"type": "image_url", "image_url": {"url": f"data:image/png;base64,{image}"}})
    stream = client.chat.completions.create(
        model=model,
        messages=[{"role": "user", "content": content}],
        max_tokens=MAX_TOKENS,
        temperature=0.8,
        seed=SEED,
        stream=True,
        extra_body={"reasoning_budget": budget},
    )
    deltas = [chunk.choices[0].delta for chunk in stream]
    return ["".join(getattr(each, name, "") or "" for each in deltas) for name in ("reasoning_content", "content")]


def ask_anthropic(client, model, text, image, budget):
    content = [{"type": "text", "text": text}]
    if image:
        content.append({"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": image}})
    with client.messages.stream(
        model=model,
        messages=[{"role": "user", "content": content}],
        max_tokens=MAX_TOKENS,
        thinking={"type": "enabled", "budget_tokens": budget} if budget else {"type": "disabled"},
        extra_body={"temperature": 0},
    ) as stream:
        blocks = stream.get_final_message().content
    return ["".join(getattr(each, name, "") for each in blocks) for name in ("thinking", "text")]


def ask_ollama(client, model, text, image, budget):
    message = {"role": "user", "content": text, "images": [image] if image else []}
    options = {"num_predict": MAX_TOKENS, "seed": SEED}
    chunks = list(client.chat(model, [message], stream=True, think=bool(budget), options=options))
    return ["".join(getattr(each.message, name) or "" for each in chunks) for name in ("thinking", "content")]


def make_users(url):
    """Return a function for each user, which sends that user's request and returns [reasoning, text]."""
    clients = [
        partial(ask_openai, openai.OpenAI(base_url=f"{url}/v1", api_key="unused")),
        partial(ask_anthropic, anthropic.Anthropic(base_url=url, api_key="unused")),
        partial(ask_ollama, ollama.Client(url)),
    ]
    users = []
    for user in range(NUM_USERS):
        image = base64.b64encode(draw_picture(user, (320, 240))).decode() if user % 5 == 0 else None
        model = "second" if user % 5 > 2 else "first"
        users.append(partial(clients[user % 3], model, f"user {user}", image, BUDGET if user % 2 else None))
    return users


def start_nginx(folder, port, upstream_ports):
    blocks = BLOCK.findall(section("guides/restart.md", "Restart a cluster without losing requests"))
    (config,) = (block for language, block in blocks if language == "nginx")
    for name, upstream in zip(("one", "two", "three"), upstream_ports):
        config = config.replace(f"{name}:7180", f"127.0.0.1:{upstream}")
    config = config.replace("listen 80", f"listen 127.0.0.1:{port}")
    header = f"daemon off; master_process off; pid {folder}/nginx.pid; events {{}}"
    (folder / "nginx.conf").write_text(f"{header} http {{ access_log off; client_body_temp_path {folder}; {config} }}")
    return Terminal(["nginx", "-e", "stderr", "-c", str(folder / "nginx.conf")], {}, "nginx")


class Machine:
    def __init__(self, stack, home, program):
        self._stack = stack
        self._home = home
        self._program = program
        self.port, _, _, self.http_port = free_ports(4)

    def dsdp(self, *arguments):
        terminal = Terminal([*self._program, *map(str, arguments)], {"DSDP_HOME": str(self._home)}, str(arguments))
        self._stack.callback(lambda: print(f"--- {self._home.name}: {arguments[0]}\n", *terminal.lines))
        self._stack.callback(terminal.close)
        return terminal

    def up(self, *arguments):
        network = ("--interface=127.0.0.1", "--no-mdns", f"--port={self.port}", f"--http={self.http_port}")
        self.node = self.dsdp("up", *arguments, *network, "--threads=1", "--draft-model=ngram", "--image-detail=low")
        self.node.wait_for_output("Ctrl-C", HANG_TIMEOUT_S)

    def wait_until_safe(self):
        self.node.wait_for_output(r"(?m)^safe ", HANG_TIMEOUT_S)
        block_until(lambda: httpx.get(f"http://127.0.0.1:{self.http_port}/health", timeout=60).is_success)


@pytest.mark.slow
@needs("nginx")
def test_rolling_restart_loses_no_request(tmp_path):
    print(f"seed {SEED}")
    default, second = write_models(tmp_path)
    with ExitStack() as stack:
        programs = {"one": DSDP, "two": DSDP, "three": WITHOUT_EXTRAS}
        first, *others = machines = [Machine(stack, tmp_path / name, program) for name, program in programs.items()]
        for pull in [machine.dsdp("pull", second) for machine in machines]:
            pull.wait_for_exit()
        first.up(f"--model={default}")
        token = "none"
        for machine in others:
            token = first.node.wait_for_output(rf"(?!{token})dsdp-join-1-[\w-]+")
            machine.up(token)
        first.wait_until_safe()
        (port,) = free_ports(1)
        stack.callback(start_nginx(tmp_path, port, [each.http_port for each in machines]).close)
        expected = [ask() for ask in make_users(f"http://127.0.0.1:{first.http_port}")]
        assert sum(map(all, expected)) >= 3, "some responses continue after their budget"

        done = threading.Event()
        counts = [0] * NUM_USERS
        failures = []

        def keep_asking(user, ask):
            rng = random.Random(SEED + user)
            while not done.wait(rng.uniform(0, 3)):
                try:
                    assert ask() == expected[user]
                except Exception as error:
                    failures.append((user, error))
                counts[user] += 1

        def wait_for_every_user():
            before = list(counts)
            block_until(lambda: all(now > earlier for now, earlier in zip(counts, before)))

        pool = stack.enter_context(ThreadPoolExecutor(NUM_USERS))
        stack.callback(done.set)
        for user, ask in enumerate(make_users(f"http://127.0.0.1:{port}")):
            pool.submit(keep_asking, user, ask)
        wait_for_every_user()
        for machine in machines:
            report = json.loads(machine.dsdp("drain", "--json").wait_for_output(r"\{.*\}", HANG_TIMEOUT_S))
            assert report["lost"] == {"requests": 0, "sessions": 0}
            machine.node.wait_for_exit()
            machine.up()
            machine.wait_until_safe()
            wait_for_every_user()
        done.set()
        pool.shutdown()
    print(f"{sum(counts)} requests")
    assert not failures
