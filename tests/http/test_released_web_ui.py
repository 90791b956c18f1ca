"""The web UI reads the storage and the export that 0.7.0 and 0.8.0 wrote.

Both samples of 0.7.0 hold one chat with two images. The server rejected the second image.
"""

import json
from pathlib import Path

import pytest

from dsdplab.bench.chromium import Browser, find_chromium
from tests.support.http_node import http_server, write_tool_model

pytestmark = pytest.mark.skipif(find_chromium() is None, reason="there is no Chromium: see .ci/install")

SAMPLES = Path(__file__).parents[1] / "released"
LOAD_STORAGE_JS = """(async ({ localStorage: items, indexedDB: database }) => {
    Object.assign(localStorage, items);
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
IMPORT_JS = """((text) => {
    const transfer = new DataTransfer();
    transfer.items.add(new File([text], "chats.json"));
    const field = document.getElementById("file");
    field.files = transfer.files;
    field.dispatchEvent(new Event("change"));
})"""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    home = tmp_path_factory.mktemp("released")
    model = write_tool_model(home / "model", ["Hello."])
    with http_server(home / "cluster", str(model)) as running:
        yield running


@pytest.fixture
def page():
    """A browser with empty storage."""
    with Browser(find_chromium()) as browser:
        browser.size(1280, 800)
        yield browser


def check_chats(page, chats):
    page.until("document.querySelector('#chat-list .name')")
    page.js("document.querySelector('#chat-list .name').click()")
    page.until("[...document.querySelectorAll('.question img')].map((image) => image.naturalWidth).join() === '8,9'")
    questions = page.js("[...document.querySelectorAll('.question > p')].map((item) => item.textContent)")
    assert questions == ["What is this?", "And this?"]
    assert "cannot read an image" in page.js("document.querySelector('.answer:last-child .offer').textContent")
    assert page.js("import('/page/store.js').then(({ all }) => all())") == chats


def test_stored_chat_with_images_and_settings(server, page):
    sample = json.loads((SAMPLES / "page-0.7.0.json").read_text("utf-8"))
    page.visit(f"{server.address}/page/icon.svg")  # No script opens the database here.
    page.js(f"{LOAD_STORAGE_JS}({json.dumps(sample)})")
    page.visit(server.page)
    check_chats(page, sample["indexedDB"]["stores"]["chats"]["records"])
    settings = json.loads(sample["localStorage"]["dsdp.settings"])
    assert {name: page.js(f"document.getElementById({name!r}).value") for name in settings} == settings


def test_export_with_images(server, page):
    text = (SAMPLES / "page-export-0.7.0.json").read_text("utf-8")
    page.visit(server.page)
    page.until("document.getElementById('model').textContent && document.getElementById('chats').open")
    page.js(f"{IMPORT_JS}({json.dumps(text)})")
    check_chats(page, json.loads(text)["chats"])


def test_stored_warning_and_image_detail(server, page):
    sample = json.loads((SAMPLES / "page-0.8.0.json").read_text("utf-8"))
    page.visit(f"{server.address}/page/icon.svg")
    page.js(f"{LOAD_STORAGE_JS}({json.dumps(sample)})")
    page.visit(server.page)
    page.until("document.querySelector('#chat-list .name')")
    page.js("document.querySelector('#chat-list .name').click()")
    page.until("[...document.querySelectorAll('.note')].some((note) => note.textContent.includes('not see image 1'))")
    assert page.js("document.getElementById('image_detail').value") == "high"
