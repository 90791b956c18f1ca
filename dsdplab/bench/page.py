"""``dsdp bench page``: the web UI's rendering time per streamed word, with a short and a long chat history.

The real web UI is loaded from a stub server that streams canned text one word at a time, as a cluster would. Times are
the browser's own measurements of its main thread's CPU time, so other load on the machine does not count.

The stub reuses the real chat endpoint's streaming code.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import trio
from starlette.applications import Starlette
from starlette.requests import Request as Http
from starlette.responses import JSONResponse, Response
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from dsdplab.bench.chromium import Browser, require_chromium
from dsdplab.bench.spread import spread, spread_text
from reference_nodes.callers.caller import OWNER, Caller
from reference_nodes.cli.output import table
from reference_nodes.display.progress import say
from reference_nodes.http.base.asgi import Sender
from reference_nodes.http.base.options import LOOPBACK
from reference_nodes.http.transport.server import open_listeners, serve_app
from reference_nodes.http.webui.chat import ResponseBuffer, markdown, tell
from reference_nodes.http.webui.static import page_routes

WORD_INTERVAL_S = 0.01
"""Seconds between two words."""
SECTION = """## Part {0}

The list is sorted **first**, and what follows is `read` once. See [the guide](https://example.org/{0}).

1. Take the next line.
2. Compare it with the *last* one.

```python
def part_{0}(lines):
    return [line for line in lines if line]  # the others are empty
```

| size | time |
|---|--:|
| {0} | 1 ms |

"""
SECTION_TOKENS = 100
"""Approximate length of one section in tokens."""
HISTORY = """(async () => {
  const { addMessages } = await import("/page/chat-changes.js");
  const { openChat } = await import("/page/open-chat.js");
  const turn = [
    { role: "user", content: "Why is that?" },
    { role: "assistant", runs: [["It is **so**, and `thus`.\\n\\n- one\\n- two", null]] },
  ];
  const message = (_, index) => ({ ...turn[index %% 2], id: `${index}`, parent: index ? `${index - 1}` : null });
  await openChat().change(addMessages(Array.from({ length: %d }, message)));
})()"""
"""JavaScript that shows a chat with the given number of messages."""
BROWSER_METRICS = {"script_ms": "ScriptDuration", "layout_ms": "LayoutDuration", "style_ms": "RecalcStyleDuration"}


@dataclass(frozen=True, slots=True)
class Case:
    """The amount of chat history above the measured words."""

    messages: int
    tokens: int
    """Tokens that precede the measured words in the same response."""


CASES = (Case(10, 0), Case(500, 0), Case(10, 8000))


class StubChat:
    """A stub chat endpoint that sends ``tokens`` tokens at once, and then one word at a time."""

    def __init__(self) -> None:
        self.tokens = self.words = 0
        self.go = trio.Event()
        """Set this to start the word-by-word stream."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        buffer = ResponseBuffer()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._generate, buffer)
            await tell(buffer, Sender(send))  # Stream the buffer as server-sent events.

    async def _generate(self, buffer: ResponseBuffer) -> None:
        before = self.tokens // SECTION_TOKENS
        text = "".join(SECTION.format(number) for number in range(before))
        # Append (text, drafter) spans, with the running counts of all tokens and of drafted ones.
        await buffer.say([(text or "Well.\n\n", None)], 1, 0)
        await self.go.wait()
        words = "".join(SECTION.format(before + number) for number in range(self.words)).split(" ")[: self.words]
        for number, word in enumerate(words):
            await buffer.say([(f"{word} ", "drafter" if number % 5 else None)], number + 2, number)
            await trio.sleep(WORD_INTERVAL_S)
        buffer.note({"done": {"finish": "stop", "timings": {}}})
        buffer.end()


class StubEvents:
    """A stub cluster event stream that never sends an event."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await Sender(send).begin_events()
        await trio.sleep_forever()


async def _as_owner(scope: Scope, source: str) -> Caller:
    return OWNER


async def bench_page(words: int, repeat: int) -> dict[str, Any]:
    """Run the benchmark and return the ``--json`` report. Raises :class:`UsageError` without a browser."""
    path = require_chromium()
    endpoint = StubChat()
    app = Starlette(
        routes=[
            *page_routes(),
            Route("/v1/models", _models),
            Route("/dsdp/cluster", StubEvents()),
            Route("/dsdp/markdown", markdown, methods=["POST"]),
            Route("/dsdp/chat", endpoint, methods=["POST"]),
        ]
    )
    listeners = await open_listeners(LOOPBACK, 0)
    address = f"http://{LOOPBACK}:{listeners[0].socket.getsockname()[1]}"
    times: dict[Case, list[dict[str, float]]] = {case: [] for case in CASES}
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve_app, app, listeners, _as_owner)
        for number in range(repeat):
            say(f"round {number + 1} of {repeat}")
            for case in CASES:
                endpoint.tokens, endpoint.words, endpoint.go = case.tokens, words, trio.Event()
                times[case].append(await _measure(path, address, case, endpoint))
        nursery.cancel_scope.cancel()
    return {
        "words": words,
        "repeat": repeat,
        "cases": [
            {"messages_above": case.messages, "tokens_above": case.tokens}
            | {name: spread([run[name] for run in runs]) for name in BROWSER_METRICS}
            for case, runs in times.items()
        ],
    }


async def _measure(path: str, address: str, case: Case, endpoint: StubChat) -> dict[str, float]:
    """Return the milliseconds per word spent on script, layout and style."""
    in_thread = trio.to_thread.run_sync
    browser = await in_thread(lambda: Browser(path).__enter__())
    try:
        before = await in_thread(_prepare, browser, address, case)
        endpoint.go.set()
        after = await in_thread(_finish, browser)
    finally:
        await in_thread(browser.__exit__, None, None, None)
    return {name: 1000 * (after[clock] - before[clock]) / endpoint.words for name, clock in BROWSER_METRICS.items()}


def _prepare(browser: Browser, address: str, case: Case) -> dict[str, float]:
    browser.size(1280, 800)
    browser.call("Performance.enable", timeDomain="threadTicks")
    browser.visit(address)
    browser.js(HISTORY % case.messages)
    browser.until(f"document.querySelectorAll('#talk .text li').length === {case.messages}")
    browser.type("#question", "Go on.")
    browser.press("Enter")
    browser.until("document.querySelector('.answer.open .text')?.textContent")
    return _read_metrics(browser)


def _finish(browser: Browser) -> dict[str, float]:
    # Avoid a query over the whole DOM, which would be counted as the web UI's work.
    browser.until("!document.getElementById('now').lastChild.classList.contains('open')", 600)
    return _read_metrics(browser)


def _read_metrics(browser: Browser) -> dict[str, float]:
    return {entry["name"]: entry["value"] for entry in browser.call("Performance.getMetrics")["metrics"]}


async def _models(http: Http) -> Response:
    return JSONResponse({"data": []})


def page_text(report: dict[str, Any]) -> str:
    """Format the report as text."""
    rows = [
        (
            f"{case['messages_above']} messages, {case['tokens_above']} tokens",
            *(spread_text(case[name]) for name in BROWSER_METRICS),
        )
        for case in report["cases"]
    ]
    return table(("above the word", "script, ms a word", "layout", "style"), rows)
