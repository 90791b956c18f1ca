"""``dsdp bench http URL...``: compare running OpenAI-compatible servers on whole requests, by the wall clock.

The servers take turns, so that only one computes at a time. Their responses may differ in length, so each time is
scaled to a response of ``max_tokens`` tokens.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from itertools import cycle, islice
from pydoc_data.topics import topics
from statistics import geometric_mean
from typing import Any
from urllib.parse import urlsplit

import trio

from dsdplab.bench._agent_chat import Chat, first_turn, tool_turns
from dsdplab.bench._machine_load import sample_load
from dsdplab.bench.http_client import ChatConnection, NoAnswer, TimedResponse
from reference_nodes.cli.output import table
from reference_nodes.display.progress import say
from reference_nodes.errors import UsageError

SETTLE_S = 1.5
"""Pause before each turn, because a server may keep computing briefly after a response."""
REQUEST_TIMEOUT_S = 1800.0
TEMPERATURE = 0.8
NUM_USERS = 4
DOCUMENTS = ("execmodel", "formatstrings")
"""Chapters of Python's built-in help."""
DOCUMENT_CHARACTERS = 6500
DOCUMENT_QUESTION = "Explain the text above to a beginner, in your own words and at length."
FOLLOW_UP = "Which mistakes do beginners make here, and why?"

Content = str | list[dict[str, Any]]


@dataclass(frozen=True, slots=True)
class Server:
    """A running server, and the model to request from it, if any."""

    name: str
    url: str
    model: str | None


def parse_server(text: str) -> Server:
    """Parse ``[NAME=]http://HOST:PORT[/v1][#MODEL]``. Raises UsageError."""
    address, _, model = text.partition("#")
    name, _, url = address.rpartition("=")
    try:
        parts = urlsplit(url)
        valid = parts.scheme == "http" and parts.hostname and parts.port != 0
    except ValueError:
        valid = False
    if not valid or not all("!" <= character <= "~" and character not in "@?" for character in url):
        raise UsageError(f"{text!r} is not a server; write [NAME=]http://HOST:PORT[#MODEL]")
    return Server(name or parts.netloc, url.rstrip("/").removesuffix("/v1"), model or None)


def scaled_seconds(response: TimedResponse, num_tokens: int) -> float:
    """Return the time of a response with the same latency and decoding speed, but ``num_tokens`` tokens."""
    return response.first + (response.seconds - response.first) * (num_tokens - 1) / (response.num_tokens - 1)


@dataclass(slots=True)
class Runner:
    """Runs workloads against one server, and keeps its times."""

    server: Server
    max_tokens: int
    system: str | None = None
    seconds: dict[str, list[float]] = field(default_factory=dict)
    responses: dict[str, list[TimedResponse]] = field(default_factory=dict)
    options: dict[str, Any] = field(default_factory=dict)
    """Further fields of each request."""

    async def ask(self, *turns: Content, temperature: float = 0.0) -> TimedResponse:
        """Send a chat whose turns alternate between user and assistant. Raises NoAnswer."""
        roles = ("user", "assistant")
        messages = [{"role": roles[index % 2], "content": text} for index, text in enumerate(turns)]
        if self.system is not None:
            messages.insert(0, {"role": "system", "content": self.system})
        return await self._send(messages, temperature)

    async def _send(self, messages: Chat, temperature: float = 0.0) -> TimedResponse:
        name = self.server.name
        with trio.move_on_after(REQUEST_TIMEOUT_S):
            async with ChatConnection(self.server.url) as connection:
                response = await connection.ask(
                    messages=messages,
                    max_tokens=self.max_tokens,
                    temperature=temperature,
                    top_p=0.95,
                    seed=1,
                    stream_options={"include_usage": True},
                    **({"model": self.server.model} if self.server.model else {}),
                    **self.options,
                )
            if not response.num_tokens:
                raise NoAnswer(f"{name} reported no token count; it must support `stream_options.include_usage`.")
            if response.num_tokens < 2:
                raise NoAnswer(f"{name} sent one token, which gives no speed. Use prompts with longer responses.")
            return response
        raise NoAnswer(f"{name} did not finish a response within {REQUEST_TIMEOUT_S:g} s.")

    async def single(self, workload: str, *turns: Content, temperature: float = 0.0) -> str:
        """Time one request, and return its text."""
        response = await self.ask(*turns, temperature=temperature)
        self._record(workload, scaled_seconds(response, self.max_tokens), [response])
        return response.text

    async def chat(self, tag: str, text: str) -> None:
        await self.single("chat", tag + text)

    async def sampled(self, tag: str, text: str) -> None:
        await self.single("sampled", tag + text, temperature=TEMPERATURE)

    async def document(self, tag: str, topic: str) -> None:
        text = " ".join(topics[topic].split())[:DOCUMENT_CHARACTERS]
        question = f"{tag}{text}\n\n{DOCUMENT_QUESTION}"
        reply = await self.single("document", question)
        await self.single("follow-up", question, reply, FOLLOW_UP)

    async def agent(self, tag: str) -> None:
        chat = first_turn(f"{tag}{self.system}\n" if self.system else tag)
        for workload, turn in [("agent", chat), *[("tool result", each) for each in tool_turns(chat)]]:
            response = await self._send(turn)
            self._record(workload, scaled_seconds(response, self.max_tokens), [response])

    async def users(self, tag: str, prompts: Sequence[str]) -> None:
        responses = []

        async def user(index: int) -> None:
            text = f"{index} {tag}{prompts[index % len(prompts)]}"
            responses.append(await self.ask(text, temperature=TEMPERATURE))

        began = time.perf_counter()
        async with trio.open_nursery() as nursery:
            for index in range(NUM_USERS):
                nursery.start_soon(user, index)
        per_token = (time.perf_counter() - began) / sum(each.num_tokens for each in responses)
        self._record("users", per_token * NUM_USERS * self.max_tokens, responses)

    def _record(self, workload: str, seconds: float, responses: list[TimedResponse]) -> None:
        self.seconds.setdefault(workload, []).append(seconds)
        self.responses.setdefault(workload, []).extend(responses)
        say(f"{workload}, {self.server.name}: {seconds:.2f} s")

    def result(self, workload: str, baseline: Runner) -> dict[str, Any]:
        """Return one row of the report. Times are geometric means."""
        seconds = geometric_mean(self.seconds[workload])
        responses = self.responses[workload]
        return {
            "workload": workload,
            "server": self.server.name,
            "requests": len(responses),
            "tokens": sum(each.num_tokens for each in responses),
            "first_token_s": round(geometric_mean(each.first for each in responses), 4),
            "request_s": round(seconds, 4),
            "time_over_first_server": round(seconds / geometric_mean(baseline.seconds[workload]), 3),
        }


async def compare_servers(
    servers: Sequence[Server],
    workloads: Sequence[str],
    prompts: Sequence[str],
    max_tokens: int,
    repeat: int,
    system: str | None = None,
) -> dict[str, Any]:
    """Run the workloads ``repeat`` times, and return the ``--json`` report. Raises UsageError and NoAnswer."""
    if len({server.name for server in servers}) < len(servers):
        raise UsageError("two servers have the same name; write NAME=URL with a different name for each")
    if max_tokens < 2:
        raise UsageError("--max-tokens must be at least 2 to compare servers")
    trials: dict[str, Sequence[Callable[[Runner, str], Awaitable[None]]]] = {
        "chat": [partial(Runner.chat, text=text) for text in prompts] * repeat,
        "sampled": [partial(Runner.sampled, text=text) for text in prompts] * repeat,
        "document": [partial(Runner.document, topic=topic) for topic in islice(cycle(DOCUMENTS), repeat)],
        "agent": [Runner.agent] * repeat,
        "users": [partial(Runner.users, prompts=prompts)] * repeat,
    }
    load = await sample_load()
    runners = [Runner(server, max_tokens, system) for server in servers]
    for runner in runners:
        await runner.ask("Describe a walk on the beach.")  # The first request may load the model.
    for index, trial in enumerate(trial for workload in workloads for trial in trials[workload]):
        tag = _random_tag()
        first = index % len(runners)
        for runner in runners[first:] + runners[:first]:
            await trio.sleep(SETTLE_S)
            await trial(runner, tag)
    return {
        "max_tokens": max_tokens,
        "machine_load": load,
        "servers": [asdict(server) for server in servers],
        "results": [runner.result(workload, runners[0]) for workload in runners[0].seconds for runner in runners],
    }


def _random_tag() -> str:
    """Return a prompt prefix that defeats prefix caches. It is random because the servers outlive a run."""
    return f"({secrets.token_hex(2)}) "


def servers_text(report: dict[str, Any]) -> str:
    """Format the report as a table."""
    head = ("", "first token, s", f"{report['max_tokens']} tokens, s", f"time over {report['servers'][0]['name']}")
    columns = ("first_token_s", "request_s", "time_over_first_server")
    rows = [
        (f"{row['workload']}, {row['server']}", *(f"{row[key]:.2f}" for key in columns)) for row in report["results"]
    ]
    return table(head, rows)
