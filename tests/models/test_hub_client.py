"""Hub requests and responses: retry delays, URLs, tokens, proxies, indexes and revisions."""

from __future__ import annotations

import hashlib
import json
import shutil
import socket
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import huggingface_hub
import pytest
from huggingface_hub import constants

from dsdpmodels._download import obtain_layers
from dsdpmodels.base import ModelError, UnsupportedModel
from dsdpmodels.files._hub import download as client
from dsdpmodels.files._hub.cache import HubName
from dsdpmodels.files._hub.listing import listing_of
from dsdpmodels.files._revision import weights_id
from dsdpmodels.files.hf_weights import INDEX, SINGLE_FILE, weight_files
from dsdpmodels.files.models_store import ModelFiles, locate, locate_text, pull
from dsdpmodels.files.safetensors_files import tensor_places
from tests.support.hub_server import COMMIT, SIGNATURE, Answer, Handler, Hub, allow_only, serve_hub
from tests.support.tiny_gguf import write_gguf
from tests.support.tiny_hf import write_folder

NAME = "acme/tiny"


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    write_folder(tmp_path / "hub" / NAME)
    switch_machine(tmp_path / "here", monkeypatch)
    with serve_hub(tmp_path / "hub") as server:
        yield server


@pytest.fixture(autouse=True)
def retry_delays(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> list[float]:
    return allow_only(monkeypatch, hub.url)


def switch_machine(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Switch to a simulated machine whose files are in ``folder``."""
    monkeypatch.setenv("DSDP_HOME", str(folder / "home"))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(folder / "cache"))


def pull_layer(name: str = NAME) -> ModelFiles:
    return obtain_layers(name, lambda files: range(1, 2))


@pytest.mark.parametrize("setting", ["HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT"])
def test_a_timeout_of_years_is_accepted(setting, monkeypatch):
    monkeypatch.setattr(constants, setting, 1_500_000_000)
    huggingface_hub.get_session().headers["Connection"] = "close"  # Only connecting overflows.
    assert (pull(NAME).path / SINGLE_FILE).is_file()


def queue_responses(hub: Hub, method: str, file: str, *answers: Answer) -> None:
    """Queue responses for the next matching requests."""
    left = list(answers)

    def rewrite(request: Handler, answer: Answer) -> Answer:
        return left.pop(0) if left and request.command == method and file in request.path else answer

    hub.response_hook = rewrite


def test_retry_after_is_honored(hub: Hub, retry_delays: list[float], caplog: pytest.LogCaptureFixture) -> None:
    rate_limits = {"Retry-After": "30"}, {"RateLimit": '"resolvers";r=0;t=240'}, {"RateLimit": '"resolvers";r=9;t=240'}
    queue_responses(hub, "HEAD", SINGLE_FILE, *(Answer(429, headers) for headers in rate_limits))
    assert pull_layer() and retry_delays == [30, 240, 4]
    assert "acme/tiny: retrying the hub request in 30 s: the server returned 429 Too Many Requests" in caplog.text
    queue_responses(hub, "GET", SINGLE_FILE, Answer(429, {"Retry-After": "86400"}))
    with pytest.raises(ModelError, match="returned 429 Too Many Requests and asked to wait 86400 s"):
        pull(NAME)
    assert len(retry_delays) == 3


def test_progress_resets_the_retry_count(hub: Hub, retry_delays: list[float]) -> None:
    hub.response_hook = lambda request, answer: replace(answer, cut=50_000) if len(answer.body) > 50_000 else answer
    assert pull(NAME) and retry_delays == [1] * (hub.sent[SINGLE_FILE] // 50_000) and len(retry_delays) > 5


def test_failed_pull_reports_why(hub: Hub, retry_delays: list[float], caplog: pytest.LogCaptureFixture) -> None:
    """A cached tokenizer is not a cached model. If the model is cached, a warning is enough."""
    locate_text(NAME)
    hub.broken = True
    with pytest.raises(ModelError, match=r"acme/tiny: cannot be downloaded from http\S+: the server returned 500 Int"):
        pull(NAME)
    assert retry_delays == [1, 2, 4, 8]
    hub.broken = False
    files, hub.broken = pull(NAME), True
    assert pull(NAME) == files and "acme/tiny: using the cached copy" in caplog.text


def test_expired_url_is_refreshed(hub: Hub, caplog: pytest.LogCaptureFixture) -> None:
    """The hub redirects to a signed URL. The connection breaks after 100 kB, and the signature then expires."""

    def expire_url(request: Handler, answer: Answer) -> Answer:
        hub.signed += answer.cut is not None
        return answer

    hub.store, hub.cut[SINGLE_FILE], hub.response_hook = hub.url, 100_000, expire_url
    assert pull(NAME) and hub.signed and hub.sent[SINGLE_FILE] == (hub.folder / NAME / SINGLE_FILE).stat().st_size
    shutil.rmtree(constants.HF_HUB_CACHE)
    refusal = Answer(403, {"X-Error-Message": f"too old: http://me:word@store.example/file?{SIGNATURE}"})
    queue_responses(hub, "GET", "/store/", *[refusal] * 5)
    with pytest.raises(ModelError, match=r"returned 403 Forbidden \(too old: http://store\.example/file\)$"):
        pull(NAME)
    assert "403" in caplog.text and SIGNATURE not in caplog.text


def test_hub_that_redirects_get_but_not_head(hub: Hub) -> None:
    hub.store = hub.url
    hub.response_hook = lambda request, answer: (
        Answer(200, {name: value for name, value in answer.headers.items() if name != "Location"})
        if (request.command, answer.status) == ("HEAD", 302)
        else answer
    )
    assert weights_id(pull_layer()) == weights_id(pull(NAME))


@pytest.mark.parametrize("is_the_hub", [False, True])
def test_token_is_forwarded_only_to_the_hub(hub: Hub, monkeypatch: pytest.MonkeyPatch, is_the_hub: bool) -> None:
    monkeypatch.setenv("HF_TOKEN", "made-up")
    with serve_hub(hub.folder) as second:
        allow_only(monkeypatch, hub.url, second.url)
        hub.store = second.url
        if is_the_hub:
            monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_HOME", f"{second.url}/")
        assert pull_layer() and pull(NAME)
    assert {token for _, _, token in second.requests} == {"Bearer made-up" if is_the_hub else None}


@pytest.mark.parametrize("file", ["config.json", "tokenizer.json"])
@pytest.mark.parametrize("fetch", [pull, locate_text, pull_layer])
def test_small_files_are_checked_too(hub: Hub, fetch: Callable[[str], ModelFiles], file: str) -> None:
    hub.wrong.add(file)
    with pytest.raises(ModelError, match=f"{file} failed its checksum"):
        fetch(NAME)
    hub.wrong.clear()
    found = fetch(NAME).path
    assert found is not None and (found / file).read_bytes() == (hub.folder / NAME / file).read_bytes()


def test_a_file_that_the_hubs_client_fetches_is_checked(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "HUGE", 100_000)
    hub.wrong.add(SINGLE_FILE)
    with pytest.raises(ModelError, match="failed its checksum"):
        pull(NAME)
    hub.wrong.clear()
    assert weights_id(pull(NAME)) == weights_id(locate(str(hub.folder / NAME)))


@pytest.mark.parametrize("quirk", ["plain SHA-1", "no digests", "no sizes", "no commit in the listing"])
def test_nonstandard_mirrors(hub: Hub, quirk: str) -> None:
    def rewrite(request: Handler, answer: Answer) -> Answer:
        if quirk == "no sizes":
            return replace(answer, chunked=True)
        if quirk == "no commit in the listing":
            return answer
        digest = hashlib.sha1(answer.body) if quirk == "plain SHA-1" else hashlib.md5(answer.body)
        return replace(answer, headers=answer.headers | {"ETag": digest.hexdigest()})

    hub.sized, hub.about = False, {"sha": None} if quirk == "no commit in the listing" else {}
    hub.response_hook = rewrite
    found = pull(NAME).path
    assert found is not None and found.name == COMMIT
    assert all(path.read_bytes() == (found / path.name).read_bytes() for path in (hub.folder / NAME).iterdir())


@pytest.mark.parametrize("links", [True, False])
def test_the_hubs_client_finds_the_files(hub: Hub, monkeypatch: pytest.MonkeyPatch, links: bool) -> None:
    def refused(*arguments: object) -> None:
        raise OSError("no links here")

    if not links:
        monkeypatch.setattr(Path, "symlink_to", refused)
    files = pull(NAME)
    found = Path(huggingface_hub.hf_hub_download(NAME, SINGLE_FILE, local_files_only=True))
    assert found.parent == files.path and found.is_symlink() == links
    assert weights_id(files) == weights_id(locate(str(hub.folder / NAME)))
    assert huggingface_hub.scan_cache_dir(constants.HF_HUB_CACHE).size_on_disk == hub.sent.total()


def test_listed_file_names_cannot_escape_the_folder(hub: Hub) -> None:
    hub.about = {"siblings": [{"rfilename": name} for name in ("../a.gguf", "/a.gguf", "a/../../b.gguf", "a/b.gguf")]}
    assert list(listing_of(HubName(NAME)).sizes) == ["a/b.gguf"]
    hub.about = {"sha": "../other"}
    with pytest.raises(ModelError, match="the response is not from a Hugging Face hub"):
        pull(NAME)


def test_disk_check_counts_only_missing_data(hub: Hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data, usual = (hub.folder / NAME / SINGLE_FILE).read_bytes(), shutil.disk_usage(tmp_path)
    part = Path(constants.HF_HUB_CACHE, "models--acme--tiny/blobs", hashlib.sha256(data).hexdigest())
    part.parent.mkdir(parents=True)
    part.with_suffix(".dsdp.incomplete").write_bytes(data[: len(data) * 4 // 5])
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usual._replace(free=len(data) // 2))
    first, sent = pull(NAME), hub.sent.copy()
    assert sent[SINGLE_FILE] == len(data) - len(data) * 4 // 5
    hub.revisions["1" * 40] = hub.folder  # as after a change of the README
    assert pull(NAME).path != first.path and hub.sent == sent


@pytest.mark.parametrize("fetch", [pull, pull_layer])
@pytest.mark.parametrize(
    ("present", "named", "fetched"),
    [
        ([SINGLE_FILE], SINGLE_FILE, SINGLE_FILE),
        (["model-1-of-1.safetensors", "consolidated-1-of-1.safetensors"], "model-1-of-1.safetensors", None),
        (["weights/all.safetensors", SINGLE_FILE], "weights/all.safetensors", None),
        ([SINGLE_FILE], "model-1-of-2.safetensors", SINGLE_FILE),
    ],
)
def test_index_selects_downloaded_files(
    hub: Hub, fetch: Callable[[str], ModelFiles], present: list[str], named: str, fetched: str | None
) -> None:
    folder = hub.folder / NAME
    weights = (folder / SINGLE_FILE).rename(hub.folder / "weights")
    (folder / INDEX).write_text(json.dumps({"weight_map": dict.fromkeys(tensor_places(weights), named)}))
    for file in present:
        (folder / file).parent.mkdir(exist_ok=True)
        shutil.copy(weights, folder / file)
    found = fetch(NAME).path
    assert found is not None and list(weight_files(found)) == [found / (fetched or named)]
    assert [file for file in hub.sent if file.endswith(".safetensors")] == [fetched or named]


def test_index_with_missing_files_is_rejected_early(hub: Hub) -> None:
    (hub.folder / NAME / SINGLE_FILE).rename(hub.folder / NAME / "model-1-of-2.safetensors")
    (hub.folder / NAME / INDEX).write_text(json.dumps({"weight_map": {"a": "model-2-of-2.safetensors"}}))
    with pytest.raises(UnsupportedModel, match=r"names 'model-2-of-2\.safetensors', which is not a safetensors file"):
        pull(NAME)
    assert list(hub.sent) == [INDEX]


def test_weights_are_known_by_their_content(hub: Hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Some layers, the whole model and a copy of its folder have one id, which only other weights change."""
    found = []
    (hub.folder / "acme/gguf").mkdir()
    for number, seed in enumerate((0, 0, 1)):
        top = hub.revisions[str(number) * 40] = tmp_path / f"revision{number}"
        (write_folder(top / NAME, seed) / "README.md").write_text(f"version {number}")
        (top / "acme/gguf").mkdir()
        gguf = write_gguf(top / "acme/gguf/tiny.gguf", seed=seed)
        switch_machine(tmp_path / f"machine{number}", monkeypatch)
        (folder,) = {weights_id(files) for files in (pull_layer(), pull(NAME), locate(str(top / NAME)))}
        (file,) = {weights_id(files) for files in (pull_layer("acme/gguf"), locate(str(gguf)))}
        found.append({folder, file})
    assert found[0] == found[1] and len(found[0] | found[2]) == 4 and weights_id(locate("tm-1")) is None


def test_layers_outlive_a_history_that_was_squashed(hub: Hub) -> None:
    obtain_layers(NAME)
    hub.revisions["1" * 40], hub.squashed = hub.folder, {COMMIT}
    assert pull_layer()


@pytest.fixture
def proxies(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., None]]:
    """Set exactly these proxy variables, and make the hub client use them."""
    usual = huggingface_hub.get_session()

    def use(**variables: str) -> None:
        for name in ("http_proxy", "https_proxy", "all_proxy", "no_proxy"):
            monkeypatch.delenv(name, raising=False)
            monkeypatch.setenv(name.upper(), variables.get(name.upper(), ""))
        huggingface_hub.set_client_factory(lambda: type(usual)(event_hooks=usual.event_hooks, verify=False))

    yield use
    huggingface_hub.set_client_factory(lambda: type(usual)(event_hooks=usual.event_hooks, trust_env=False))


def test_all_requests_go_through_a_proxy(hub: Hub, proxies: Callable[..., None]) -> None:
    with serve_hub(hub.folder) as proxy:  # it routes by path and ignores the host
        proxies(HTTP_PROXY=proxy.url)
        assert pull_layer() and pull(NAME)
    assert proxy.requests and not hub.requests


@pytest.mark.parametrize(
    ("proxy", "message"),
    [
        ("socks5://me:word@{}", "a SOCKS proxy is set, which requires the socksio package: "),
        ("http://me:word@{}", r"there is no connection \(.*\), with ALL_PROXY set"),
        ("gopher://me:word@{}", "ALL_PROXY, NO_PROXY or SSL_CERT_FILE is wrong: .*gopher"),
        ("http://me:word@{}x", "ALL_PROXY, NO_PROXY or SSL_CERT_FILE is wrong: .*port"),
    ],
)
def test_a_proxy_that_does_not_work_is_one_line(
    proxies: Callable[..., None], retry_delays: list[float], monkeypatch: pytest.MonkeyPatch, proxy: str, message: str
) -> None:
    monkeypatch.setitem(sys.modules, "socksio", None)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        proxies(ALL_PROXY=proxy.format(f"127.0.0.1:{closed.getsockname()[1]}"))
        with pytest.raises(ModelError, match=message) as caught:
            pull(NAME)
    assert "word" not in str(caught.value) and not retry_delays


def test_invalid_socks_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    def send(*arguments: object, **more: object) -> None:
        raise type("ProtocolError", (Exception,), {"__module__": "socksio.exceptions"})("Malformed reply")

    monkeypatch.setattr(huggingface_hub.get_session(), "send", send)
    with pytest.raises(ModelError, match="does not respond like a SOCKS 5 proxy"):
        pull(NAME)
