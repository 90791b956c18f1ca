"""The web UI's chat in headless Chromium, with a model that returns a fixed response."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dsdplab.bench.chromium import Browser, find_chromium
from reference_nodes.http import HttpSide
from reference_nodes.http.completion.request import read_chat
from reference_nodes.http.webui.chat.incremental_markdown import units_of
from reference_nodes.text.prompt.reasoning_setting import reasoning_of
from tests.http.chat_page import RESPONSE_DONE_JS, ask, texts
from tests.http.chat_page import chromium as chromium
from tests.http.chat_page import page as page
from tests.support.http_node import CONTEXT_LENGTH, http_server, write_tool_model

pytestmark = pytest.mark.skipif(find_chromium() is None, reason="there is no Chromium: see .ci/install")

RESPONSE_TOKENS = [
    "Two **ways**:\n\n", "1. `sorted` ", "gives a *new* list\n", "2. `sort` does not\n\n",
    "```python\n", "def top(items):\n", "    return sorted(items)  # new\n", "```\n\n",
    "| way | new |\n", "|---|--:|\n", "| `sorted` | yes |\n\n",
    "See [the guide](https://docs.python.org/3/) ", "<script>alert(1)</script> ", "![a cat](https://example.org/c.png)",
]  # fmt: skip
RELEASED = Path(__file__).parents[1] / "released"


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HttpSide]:
    home = tmp_path_factory.mktemp("chat")
    model = write_tool_model(home / "parrot", RESPONSE_TOKENS)
    (model / "generation_config.json").write_text('{"temperature": 0.25, "top_k": 1}')
    with http_server(home / "testbed", str(model)) as running:
        yield running


def click(page: Browser, within: str, text: str) -> None:
    """Click the first button with this text inside ``within``."""
    buttons = f"[...document.querySelectorAll({f'{within} button'!r})]"
    page.js(f"{buttons}.find((button) => button.textContent === {text!r}).click()")


def test_response_renders_as_markdown(page: Browser) -> None:
    ask(page)
    assert texts(page, ".text ol > li") == ["sorted gives a new list", "sort does not"]
    assert texts(page, ".text :is(th, td)") == ["way", "new", "sorted", "yes"]
    assert texts(page, ".code-keyword") == ["def", "return"] and texts(page, ".code-comment") == ["# new"]
    page.js("navigator.clipboard.writeText = async (text) => { window.copied = text; }")
    page.js("document.querySelector('.code button').click()")
    assert page.js("window.copied") == "def top(items):\n    return sorted(items)  # new\n"
    # Links show their host. Nothing loads automatically or is interpreted as HTML.
    assert texts(page, ".text a") == ["the guide (docs.python.org)", "a cat (example.org)"]
    assert page.js("document.querySelectorAll('#talk :is(img, script)').length") == 0
    assert "<script>alert(1)</script>" in texts(page, ".text")[0]
    # Attribution is always visible, and colors are optional.
    assert texts(page, "footer .share") == ["generated without drafts"]
    assert not page.js("document.getElementById('talk').matches('.colours')")
    page.js("document.getElementById('colours').click()")
    assert page.js("document.getElementById('talk').matches('.colours')")


def render(page: Browser, units: object) -> str:
    """Return the HTML that the page renders for these parsed Markdown fragments."""
    return page.js(f"""(async () => {{
        const written = new (await import("/page/written.js")).Written((_, text) => text);
        written.show(0, {json.dumps(units)});
        return written.element.innerHTML;
    }})()""")


def test_links_show_their_host_and_rendering_never_fails(page: Browser) -> None:
    for text, shown, links in (
        ("[your server](http://localhost:PORT/docs) next", "your server (http://localhost:PORT/docs) next", 0),
        ("<http://[host]/> [a](https://) [b](/docs 'c')", "http://[host]/ a (https://) b (/docs c)", 0),
        ("[https://mybank.example/a](https://k.example/a)", "https://mybank.example/a (k.example)", 1),
        ("[bank.example/k.example](https://k.example)", "bank.example/k.example (k.example)", 1),
        ("<https://bank.example@k.example>", "https://bank.example@k.example (k.example)", 1),
        ("[bаnk.example](https://bаnk.example)", "bаnk.example (xn--bnk-6cd.example)", 1),
        ("[mya@b.example](mailto:a@b.example)", "mya@b.example (a@b.example)", 1),
        ("<https://K.example/a> <a@b.example>", "https://K.example/a a@b.example", 2),
        ("1. a\n   ```py f.py\n   b\n   ```", "apy f.pyCopyb\n", 0),
    ):
        html = render(page, units_of(text))
        assert (re.sub("<.*?>", "", html), html.count("<a ")) == (shown, links)
    assert '<span title="x^2"><math' in render(page, units_of("$x^2$"))
    broken = [[0, None, ["p", "a ", ["em", {"no name": ""}, "b", [3, "c"]], " d"]], [1, None, ["p", "e"]]]
    assert render(page, broken) == "<p>a bc d</p><p>e</p>"


def test_sampling_follows_the_model_unless_settings_are_saved(page: Browser, server: HttpSide) -> None:
    def sampling_sent():
        page.js("document.getElementById('new-chat').click()")
        page.js(RECORD_REQUEST_JS)
        ask(page)
        return page.js("[sent.temperature, sent.top_k, sent.top_p, sent.repeat_penalty, sent.seed]")

    click(page, "#settings", "Use recommended sampling")
    page.js("import('/page/open-chat.js').then(({ openChat }) => openChat().refresh())")  # It follows the write.
    page.visit(server.address)
    page.until("document.getElementById('temperature').value === '0.25'")
    assert sampling_sent() == [0.25, 1, 1, 1, None]
    page.js("""localStorage.setItem("dsdp.settings", '{"seed": "3"}')""")  # as 0.5.0 saved it
    page.visit(server.address)
    page.until(RESPONSE_DONE_JS)
    assert sampling_sent() == [0, None, None, None, 3]


def test_a_chat_and_settings_survive_a_reload(page: Browser, server: HttpSide) -> None:
    page.js("document.getElementById('temperature').select()")
    page.type("#temperature", "0.5")
    page.type("#system", "Be brief.")
    sampler = {"top_k": 5, "top_p": 0.95, "min_p": 0.05, "seed": 0}
    sampler |= {"repeat_penalty": 1.01, "frequency_penalty": 0.1, "presence_penalty": -0.1}
    for name, value in sampler.items():
        page.type(f"#{name}", str(value))
    page.js(RECORD_REQUEST_JS)
    page.type("#longest", "1e")  # which the browser reads as an empty field
    page.type("#question", "How do I sort?")
    page.press("Enter")
    page.until("document.activeElement.id === 'longest'")
    page.js("document.getElementById('longest').value = ''")
    ask(page, "")
    assert sampler.items() <= page.js("sent").items() and texts(page, ".answer .fault") == []
    shown = texts(page, ".text")
    page.visit(server.address)
    page.until("document.querySelector('.answer .code-keyword')")
    assert texts(page, ".text") == shown and texts(page, ".question > p") == ["How do I sort?"]
    assert page.js("[document.getElementById('temperature').value, document.getElementById('system').value]") == [
        "0.5",
        "Be brief.",
    ]
    assert page.js("document.getElementById('min_p').value") == "0.05"
    # In the chat list: search, rename, start a new chat, and switch back.
    page.js("document.getElementById('new-chat').click()")
    assert texts(page, ".text") == []
    page.type("#search", "GUIDE")
    page.until("document.querySelector('#chat-list small').textContent.includes('…')")
    assert texts(page, "#chat-list .name span") == ["How do I sort?"]
    assert "the guide" in texts(page, "#chat-list small")[0]
    click(page, "#chat-list", "Rename")
    page.until("document.activeElement.matches('#chat-list input')")
    page.js("document.activeElement.select()")
    page.type("#chat-list input", "Sorting")
    page.press("Enter")
    page.until("document.querySelector('#chat-list .name span')?.textContent === 'Sorting'")
    page.js("document.querySelector('#chat-list .name').click()")
    page.until("document.querySelector('.answer')")
    click(page, "#chat-list", "Delete")
    page.until("!document.querySelector('#chat-list .name, .text')")


def test_messages_can_branch(page: Browser) -> None:
    ask(page)
    click(page, ".answer", "Regenerate")
    page.until(RESPONSE_DONE_JS)
    assert texts(page, ".answer .actions span") == ["‹2 of 2›"]
    page.js("document.querySelector('.answer .actions [aria-label=\"Previous version\"]').click()")
    assert texts(page, ".answer .actions span") == ["‹1 of 2›"]
    assert page.js("document.querySelectorAll('#talk .question, #talk .answer').length") == 2
    click(page, ".question", "Edit")
    page.js("document.querySelector('.editing textarea').select()")
    page.type(".editing textarea", "And a tuple?")
    page.press("Enter")
    page.until(RESPONSE_DONE_JS)
    assert texts(page, ".question > p") == ["And a tuple?"]
    page.js("document.querySelector('.question [aria-label=\"Previous version\"]').click()")
    assert texts(page, ".question > p") == ["How do I sort?"] and len(texts(page, ".text")) == 1


def test_responses_are_labelled(page: Browser) -> None:
    ask(page, "How do I sort? " * 20)
    ask(page)
    labels = texts(page, "#now .answer footer > p:first-child > span")
    assert re.match(r"parrot;1\d tokens in \d+\.\d s;.*\d+ prompt tokens cached;", ";".join(labels))


def test_only_supported_settings_are_shown_and_sent(page: Browser) -> None:
    page.js(RECORD_REQUEST_JS)
    page.until("![reasoning, reasoning_budget, image_detail].some((field) => field.checkVisibility())")
    page.js("reasoning.value = 'on'")  # as saved for another model
    ask(page)
    assert reasoning_of(read_chat(page.js("sent"))).enabled is None
    page.js("import('/page/settings.js').then(({ showFeatures }) => showFeatures({ reasoning: true }))")
    page.type("#reasoning_budget", "5")
    for mode, expected in (("", (True, 5)), ("on", (True, 5)), ("off", (False, 0))):
        page.js(f"document.getElementById('reasoning').value = {mode!r}; window.sent = null")
        ask(page)
        page.until(f"sent && {RESPONSE_DONE_JS}")
        request = read_chat(page.js("sent"))
        assert (request.variables.get("enable_thinking"), reasoning_of(request).budget) == expected


def test_truncated_response_can_continue(page: Browser) -> None:
    page.type("#longest", "6")
    ask(page)
    assert texts(page, ".code-keyword") == ["def"] and "Max tokens reached" in texts(page, ".answer footer")[0]
    page.js("document.getElementById('longest').value = ''")
    click(page, ".answer", "Continue")
    page.until(RESPONSE_DONE_JS)
    assert texts(page, ".code-keyword") == ["def", "return"] and len(texts(page, ".text")) == 1
    assert texts(page, ".text a") == ["the guide (docs.python.org)", "a cat (example.org)"]


def test_chat_continues_past_the_context_limit(page: Browser, server: HttpSide) -> None:
    def used() -> int:
        return int(texts(page, "#full-text")[0].removesuffix(f" of {CONTEXT_LENGTH:,} tokens").replace(",", ""))

    half = "~" * (CONTEXT_LENGTH // 2)  # a token each
    ask(page, f"One {half}")
    assert CONTEXT_LENGTH / 2 < used() < CONTEXT_LENGTH / 2 + 50
    # A message that is too long on its own is not resent, and can be edited.
    ask(page, 2 * half)
    assert texts(page, ".offer button") == ["Edit message"] and "not sent with later" in texts(page, ".offer")[0]
    ask(page, "Never mind.")
    assert texts(page, "#now .fault") == [] and CONTEXT_LENGTH / 2 + 30 < used() < CONTEXT_LENGTH / 2 + 100
    click(page, ".offer", "Edit message")
    assert page.js("document.querySelector('.editing textarea').value") == 2 * half
    ask(page, f"Two {half}")
    assert texts(page, ".left-out") == []
    click(page, "#now .offer", "Drop old messages")
    page.until(f"{RESPONSE_DONE_JS}?.querySelector('.note')")
    assert (
        "the first 2 messages" in texts(page, ".note")[0]
        and CONTEXT_LENGTH / 2 + 30 < used() < CONTEXT_LENGTH / 2 + 100
    )
    # The choice is saved, so the chat does not ask again.
    page.visit(server.address)
    page.until("document.querySelector('.left-out')")
    assert texts(page, ".left-out > p") == [f"One {half}"] and len(texts(page, ".left-out")) == 2
    ask(page, f"Three {half}")
    assert [text[:3] for text in texts(page, ".left-out > p")] == ["One", "Nev", "Two"]
    # Retrying the rejected message keeps the messages after it.
    click(page, ".answer:has(.offer)", "Regenerate")
    page.until(RESPONSE_DONE_JS)
    page.js("document.querySelector('#now [aria-label=\"Previous version\"]').click()")
    assert len(texts(page, ".question")) == 5


def attach_files(page: Browser, how: str, files: dict[str, str]) -> None:
    """Attach files by "drop", "paste" or "change". ``files`` maps names to JavaScript expressions for the content."""
    page.js(f"""(() => {{
        const given = new DataTransfer(), how = {how!r};
        {"".join(f"given.items.add(new File([{data}], {name!r}));" for name, data in files.items())}
        if (how === "change") document.getElementById("attach-files").files = given.files;
        const kind = {{ drop: DragEvent, paste: ClipboardEvent, change: Event }}[how];
        const event = new kind(how, {{ dataTransfer: given, clipboardData: given, bubbles: true }});
        document.getElementById(how === "change" ? "attach-files" : "question").dispatchEvent(event);
    }})()""")


def import_chats(page: Browser, text: str) -> None:
    """Import a file."""
    page.js(f"""(() => {{
        const files = new DataTransfer();
        files.items.add(new File([{json.dumps(text)}], "chats.json"));
        const field = document.getElementById("file");
        field.files = files.files;
        field.dispatchEvent(new Event("change"));
    }})()""")


RECORD_REQUEST_JS = """window.plain = fetch;
    window.fetch = (path, how) => (/chat$/.test(path) && (window.sent = JSON.parse(how.body)), plain(path, how))"""
"""Records the latest chat request in ``window.sent``."""


def test_a_file_that_exceeds_the_context_gets_a_warning(page: Browser) -> None:
    context = page.js("import('/page/models.js').then(({ contextLength }) => contextLength())")
    attach_files(page, "drop", {"fits.txt": f"'a'.repeat({context})", "long.txt": f"'a'.repeat({5 * context})"})
    page.until("document.querySelectorAll('#attached .file').length === 2")
    (warning,) = texts(page, "#attach-news p")
    assert warning.startswith("With long.txt") and f"context of {context:,} tokens" in warning


def test_errors_of_a_proxy_and_commands_in_errors_are_readable(page: Browser) -> None:
    page.js("window.fetch = async () => new Response('<html>413</html>', { status: 413 })")
    ask(page)
    assert texts(page, "#now .fault") == ["A proxy rejected the request as too large."]
    assert "not sent with later ones" in texts(page, ".offer")[0]
    body = json.dumps({"error": {"message": "Run `dsdp <b>up` first.", "code": "model_not_found"}})
    page.js(f"window.fetch = async () => new Response({json.dumps(body)}, {{ status: 404 }})")
    ask(page)
    page.until("document.querySelector('.fault code')")
    assert texts(page, "#now .fault") == ["Run dsdp <b>up first."] and texts(page, ".fault code") == ["dsdp <b>up"]


def test_chats_move_to_another_browser_with_their_files(page: Browser, server: HttpSide) -> None:
    page.js(RECORD_REQUEST_JS)
    attach_files(page, "drop", {"<b>.md": repr("```\r\n<img src=x>\r\n"), "a.png": "new Uint8Array([137, 80, 0, 0])"})
    page.until("document.querySelector('#attach-news p')")
    assert texts(page, "#attach-news p")[0].startswith("a.png was not attached. It is not a text file")
    attach_files(page, "paste", {"wide.txt": "new Uint8Array([255, 254, 252, 0])", "long.txt": "'a'.repeat(2e6)"})
    page.until("document.querySelector('#attach-news p')?.textContent.includes('2 MB per message')")
    attach_files(page, "change", {"wrong.txt": "'no'"})
    page.until("document.querySelectorAll('#attached .file').length === 3")
    page.js("document.querySelector('[aria-label=\"Remove wrong.txt\"]').click()")
    ask(page)
    sent = "File <b>.md:\n````\n```\n<img src=x>\n````\n\nFile wide.txt:\n```\nü\n```\n\nHow do I sort?"
    assert page.js("sent.messages") == [{"role": "user", "content": sent}] and texts(page, "#attached .file") == []
    # A body that the server rejects unread is not resent either, and its file can be removed.
    attach_files(page, "drop", {"commas.csv": "','.repeat(3e5)"})
    page.until("document.querySelector('#attach-news p')")
    ask(page, "And this?")
    page.until("document.querySelector('.offer')?.textContent.includes('not sent with later')")
    click(page, ".offer", "Edit message")
    click(page, ".editing", "Remove")
    click(page, ".editing", "Send")
    page.until(f"{RESPONSE_DONE_JS}?.querySelector('.code')")
    assert [message["content"] for message in page.js("sent.messages")[::2]] == [sent, "And this?"]
    page.js("URL.createObjectURL = (blob) => { window.written = blob.text(); return 'blob:none'; }")
    page.js("HTMLAnchorElement.prototype.click = () => {}")
    page.js("document.getElementById('export').click()")
    page.until("window.written")
    written = page.js("window.written")
    assert json.loads(written)["chats"][0]["title"] == "How do I sort?"
    page.js("indexedDB.deleteDatabase('dsdp-chats'); sessionStorage.clear()")
    page.visit(server.address)
    assert texts(page, "#chat-list .name") == []
    import_chats(page, written)
    page.until("document.getElementById('chats-news').textContent === 'Imported 1 of 1 chats.'")
    page.until("document.querySelector('#chat-list .name span')?.textContent === 'How do I sort?'")
    page.js("document.querySelector('#chat-list .name').click()")
    page.until("document.querySelector('.question .file')")
    page.js("document.querySelector('.question .file summary').click()")
    page.until("document.querySelector('.file pre')")
    assert texts(page, ".question .file :is(bdi, pre)") == ["<b>.md", "```\n<img src=x>\n", "wide.txt"]
    for text, why in (
        (written.replace('"role"', '"rolle"'), "chat 1 is damaged"),
        ("[]", "not a DSDP chat export"),
        (written.replace('"name"', '"named"'), "chat 1 is damaged"),
    ):
        import_chats(page, text)
        page.until(f"document.getElementById('chats-news').textContent.includes({why!r})")


LOAD_STORAGE_JS = """(async ({ localStorage: items, indexedDB: database }) => {
    Object.assign(localStorage, items);
    for (const name of ["dsdp", "dsdp-chats"])
        await new Promise((done) => (indexedDB.deleteDatabase(name).onsuccess = done));
    if (!database) return;
    const request = indexedDB.open(database.name, database.version);
    request.onupgradeneeded = () => {
        for (const [name, { keyPath, records }] of Object.entries(database.stores)) {
            const store = request.result.createObjectStore(name, { keyPath });
            records.forEach((record) => store.put(record));
        }
    };
    await new Promise((done) => (request.onsuccess = done));
    request.result.close();
})"""
"""Loads a sample into the browser's storage."""


def check_chats_intact(page: Browser, chats: list[Any]) -> None:
    """Open each chat, and assert that it keeps all its messages and their drafter attribution."""
    page.until(f"document.querySelectorAll('#chat-list .name').length === {len(chats)}")
    for chat in chats:
        names = "[...document.querySelectorAll('#chat-list .name span')]"
        page.js(f"{names}.find((name) => name.textContent === {json.dumps(chat['title'])}).click()")
        page.until(
            f"document.querySelector('.question > p')?.textContent === {json.dumps(chat['title'])}"
            f" && {RESPONSE_DONE_JS}"
        )
        runs = chat["messages"][-1]["runs"]
        if any("**" in text for text, _ in runs):
            page.until("document.querySelector('#now .text strong')")
        assert set(re.findall(r"\w{3,}", " ".join(text for text, _ in runs))) <= set(
            re.findall(r"\w{3,}", " ".join(texts(page, "#now .text :is(p, li)")))
        )
        assert bool(texts(page, "#now .text [class^=who-]")) == any(who for _, who in runs)
        exported = page.js("import('/page/chat-store.js').then(({ exportChats }) => exportChats())")
        (stored,) = (each for each in exported if each["id"] == chat["id"])
        assert len(stored["messages"]) == len(chat["messages"])
        for now, then in zip(stored["messages"], chat["messages"]):
            assert {**then, "answer": None}.items() <= {**now, "answer": None}.items()


def test_chats_stored_by_released_versions_load(page: Browser, server: HttpSide) -> None:
    """Those releases wrote the samples. The second has an unfinished response that no node still has."""
    old, stored, exported = (
        (RELEASED / f"page-{name}.json").read_text("utf-8") for name in ("0.2.0", "0.3.0", "export-0.3.0")
    )
    chats = json.loads(exported)["chats"]

    def put(sample: str) -> None:
        page.visit(f"{server.address}/page/icon.svg")  # a URL that runs no page script
        page.js(f"{LOAD_STORAGE_JS}({sample})")
        page.visit(server.address)

    put(old)
    check_chats_intact(page, json.loads(json.loads(old)["localStorage"]["dsdp.chats"]))
    put(stored)
    check_chats_intact(page, chats)
    assert page.js("document.getElementById('system').value") == "Be brief."
    put("{}")
    import_chats(page, exported)
    check_chats_intact(page, chats)


@pytest.mark.slow
def test_errors_are_shown_and_can_be_retried(page: Browser) -> None:
    page.js("""window.kept = window.fetch;
        window.fetch = async (path, ...more) => !path.endsWith("/dsdp/chat") ? kept(path, ...more)
          : Response.json({ error: { message: "No verifier is connected now." } }, { status: 503 })""")
    ask(page)
    assert texts(page, ".answer .fault") == ["No verifier is connected now."]
    page.js("window.fetch = window.kept")
    click(page, ".answer", "Regenerate")
    page.until("document.querySelector('.code-keyword')")
    page.until(RESPONSE_DONE_JS)
    assert texts(page, ".code-keyword") == ["def", "return"]
    assert len(texts(page, ".answer .actions button")) == 2  # no branch: there was no other answer
