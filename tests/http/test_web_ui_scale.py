"""The web UI with 2,000 chats, one of which has 1,000 messages. Run with ``-s`` to see the times."""

import json
from random import Random
from statistics import median

import pytest

from tests.http.web_ui import needs_chromium
from tests.http.web_ui import site as site
from tests.http.web_ui import tab as tab

pytestmark = [needs_chromium, pytest.mark.slow]
NUM_CHATS, NUM_MESSAGES, NUM_LONG_MESSAGES, NUM_RUNS = 2000, 10, 1000, 5
TIMED_JS = """new Promise((done) => {
    const start = performance.now();
    %s;
    const look = () => (%s ? setTimeout(() => done(performance.now() - start)) : requestAnimationFrame(look));
    requestAnimationFrame(look);
})"""
"""The milliseconds from an action to the end of the first frame that meets a condition."""
SEARCH_JS = "search.value = '%s'; search.dispatchEvent(new Event('input'))"
ROWS_JS = "document.querySelectorAll('#chat-list .name')"


def make_chat(number, num_messages, rng):
    """Questions have about 100 characters, and responses about 1,000 in 20 runs of two drafters."""

    def words(count):
        return "".join(f"{rng.getrandbits(20):05x} " for _ in range(count))

    def content(index):
        if index % 2 == 0:
            return {"role": "user", "content": f"{words(16)}chat-{number}-{index}."}
        runs = [[words(8) + "\n\n" * (run % 5 == 4), "drafter" if run % 2 else None] for run in range(20)]
        return {"role": "assistant", "runs": runs, "figures": {"tokens": 250, "accepted": 125, "by": ["drafter"]}}

    messages = [{"id": f"{x}", "parent": f"{x - 1}" if x else None, **content(x)} for x in range(num_messages)]
    return {"id": f"chat {number}", "title": f"Chat {number}", "at": 1e12 - number, "messages": messages}


def test_opening_searching_and_sending_with_many_chats(site, tab):
    rng = Random(0)
    chats = [make_chat(number, NUM_MESSAGES if number else NUM_LONG_MESSAGES, rng) for number in range(NUM_CHATS)]
    tab.run_on_load("""(function look() {
        if (document.querySelector("#chat-list li")) setTimeout(() => (window.loadedMs = performance.now()));
        else requestAnimationFrame(look);
    })()""")
    times = {}

    def measure(name, action, condition):
        times.setdefault(name, []).append(tab.js(TIMED_JS % (action, condition)))

    def load(name):
        tab.open(site.server.address).until("window.loadedMs")
        times.setdefault(name, []).append(tab.js("loadedMs"))

    for _ in range(NUM_RUNS):
        load("load the page without chats")
    assert tab.import_chats(json.dumps({"kind": "dsdp-chats", "version": 3, "chats": chats})).startswith(
        "Imported 2000"
    )
    for run in range(NUM_RUNS):
        tab.click("New chat")
        load("load the page")
        for name, number in (("first search", NUM_CHATS - 1), ("later search", 1234)):
            is_found = f"{ROWS_JS}.length === 1 && {ROWS_JS}[0].firstChild.textContent === 'Chat {number}'"
            measure(name, SEARCH_JS % f"CHAT-{number}-8.", is_found)
        tab.js(SEARCH_JS % "")
        measure("open the long chat", f"{ROWS_JS}[0].click()", "document.querySelector('#now .answer')")
        num_questions = NUM_LONG_MESSAGES // 2 + run
        tab.until(f"document.querySelectorAll('.question').length === {num_questions}")
        tab.until("document.querySelectorAll('#past > :nth-child(2) .text p').length > 1")  # All Markdown is parsed.
        tab.record_requests()
        tab.fill("#question", f"more {run}")
        is_sent = f"sent.length && now.firstChild.innerText.startsWith('more {run}')"
        measure("send in the long chat", "send.click()", is_sent)
        assert tab.js("sent[0].messages.length") > NUM_LONG_MESSAGES
        tab.wait_for_response()
    for name, values in times.items():
        print(f"{name}: median {median(values):.0f} ms, range {min(values):.0f} to {max(values):.0f}")
