"""Requests to the hub: each has a time limit and is tried again, and an answer counts only if it is the one asked for.

huggingface_hub's own download writes whatever comes and compares the size afterwards. Its session, with proxies and
offline mode, its token and its errors are used as they are.
"""

from __future__ import annotations

import hashlib
import logging
import re
from collections.abc import Callable
from importlib import import_module
from time import sleep
from typing import Any, BinaryIO, TypeVar
from urllib.parse import urlsplit
from urllib.request import getproxies

from dsdpmodels.base import ModelError
from dsdpsystem._install import pip_command

from .hub_cache import HubName

TRIES = 5
"""Requests in a row that bring nothing, after which a fetch ends. The waits between them are 1, 2, 4 and 8 seconds."""
LONGEST_WAIT = 600
"""Seconds that are waited at most where the hub asks for it. Its limits count requests in five minutes."""
RUN_OUT = (400, 401, 403, 410)
"""What stores answer to a signed address that is too old."""
PLAIN_NAME = re.compile(r"[^./\\][^/\\]*")
"""Commits and etags become names in the cache."""
PAGE = "its answer is not a hub's, but perhaps a page of a proxy"
log = logging.getLogger("dsdp.models")

T = TypeVar("T")
Show = Callable[[int], None]
"""Takes the place in a file up to which its bytes have come."""


class WrongAnswer(OSError):
    """An answer that reports no error, and is not what was asked for."""


class Remote:
    """A file of the hub. Making and reading it raise ModelError, and what `hub.explained` turns into one."""

    def __init__(self, name: HubName, file: str, commit: str, size: int = 0) -> None:
        """`size`: bytes, for a hub that does not say them with the file; 0: unknown."""
        self._name, self._file, self._asked = name, file, commit
        self._found, self._headers = patiently(name, lambda: place_of(name, file, commit))
        self._stale = False
        self.commit: str = self._found.commit_hash
        """a mirror that keeps one revision answers with that one, whichever was asked for"""
        self.etag: str = self._found.etag
        """names the content"""
        self.size: int | None = self._found.size if self._found.size is not None else size or None

    def of_that_commit(self) -> Remote:
        """Itself, unless the hub has answered with another revision."""
        if self.commit != self._asked:
            raise self._changed()
        return self

    def known_size(self) -> int:
        """Bytes, for whoever reads a range of them."""
        if self.size is None:
            raise ModelError(f"the hub does not say how large {self._file} is: run `dsdp pull {self._name}`")
        return self.size

    def read(self, out: BinaryIO, end: int, show: Show, *, or_all: bool = False) -> None:
        """Write the bytes from `out.tell()` up to `end` to the same place in `out`. However this ends, `out.tell()` is
        then the place up to which they are the file's.

        :param or_all: a server that knows no ranges may begin at the file's first byte.
        """
        patiently(self._name, lambda: self._get(out, end, show, or_all), out.tell)

    def read_all(self, out: BinaryIO, show: Show, digest: str = "") -> None:
        """Go on from `out.tell()` to the end, and check the whole against `digest`, or the etag. Bytes that are not the
        file's do not stay in `out`, which has to be readable.
        """
        try:
            if self.size is None or out.tell() > self.size:
                out.seek(0)
            patiently(self._name, lambda: self._get(out, self.size, show, True), out.tell)
        finally:
            out.truncate()
        if not has_digest(out, digest or self.etag):
            out.truncate(0)
            raise self.other_bytes()

    def other_bytes(self) -> ModelError:
        """For a whole file that has not the hub's digest."""
        return ModelError(f"{self._name}: {self._file} came with other bytes than expected; pull it again")

    def _changed(self) -> ModelError:
        return ModelError(f"{self._name} changed at the hub while it was being fetched; try again")

    def _get(self, out: BinaryIO, end: int | None, show: Show, or_all: bool) -> None:
        """One request. `end` is None for a file of unknown size."""
        from huggingface_hub import constants, get_session
        from huggingface_hub.utils import hf_raise_for_status

        if end is not None and out.tell() >= end:
            return  # all is there, even if the answer broke off behind its last byte
        if self._stale:  # the address may have run out, or the file may be another one
            self._found, self._headers = place_of(self._name, self._file, self._asked)
            if self._found.etag != self.etag:
                raise self._changed()
        self._stale = True
        start = 0 if end is None else out.tell()
        asked = self._headers | {"Accept-Encoding": "identity"}
        if end is not None and not (or_all and (start, end) == (0, self.size)):
            asked["Range"] = f"bytes={start}-{end - 1}"
        limit = constants.HF_HUB_DOWNLOAD_TIMEOUT
        with get_session().stream("GET", self._found.location, headers=asked, timeout=limit) as answer:
            hf_raise_for_status(answer)
            first, last = self._span(answer, start, end, or_all)
            came = out.seek(first)
            for piece in answer.iter_bytes():
                came += len(piece)
                out.write(piece if end is None else piece[: end - out.tell()])
                show(out.tell())
                if end is not None and came > end:
                    break
        if end is not None and (came < end or came > (last or end)):  # a connection that breaks raises instead
            out.seek(first)
            raise WrongAnswer(f"its answer for {self._file} is not as long as the bytes that were asked for")
        self._stale = False

    def _span(self, answer: Any, start: int, end: int | None, or_all: bool) -> tuple[int, int | None]:
        """Which bytes of the file an answer has, by its headers. Raises WrongAnswer."""
        told = answer.headers
        packed = told.get("Content-Encoding", "identity") != "identity"
        length = None if packed else told.get("Content-Length")
        if not or_all and any(_etag_in(each) not in ("", self.etag) for each in (*answer.history, answer)):
            raise WrongAnswer(f"it answers with another {self._file} than the one that was asked for")
        if answer.status_code == 206 and end is not None:
            wanted, said = f"bytes {start}-{end - 1}/{self.size}", told.get("Content-Range", "")
            if packed or said.lower() != wanted or length not in (None, str(end - start)):
                raise WrongAnswer(f"its answer is not {wanted} of {self._file}, which were asked for")
            return start, end
        whole = self.size is None or length == str(self.size) or (length is None and or_all and not start)
        if answer.status_code != 200 or not whole:
            raise WrongAnswer(PAGE)
        if not or_all:
            raise WrongAnswer(f"it sends whole files only; `dsdp pull {self._name}` fetches them")
        return 0, self.size


def _etag_in(answer: Any) -> str:
    """Empty where it is not the hub that answers: its stores have etags of their own."""
    if "X-Repo-Commit" not in answer.headers:
        return ""
    etag = answer.headers.get("X-Linked-Etag") or ("" if answer.is_redirect else answer.headers.get("ETag", ""))
    return etag.removeprefix("W/").strip('"')


def has_digest(file: BinaryIO, etag: str) -> bool:
    """Whether a file is the one with this etag; true also for an etag that is no digest.

    The hub gives SHA-256 for large files and Git's object id for others, for which some mirrors give plain SHA-1.
    """
    size = file.seek(0, 2)

    def hashed(kind: str, before: bytes = b"") -> str:
        file.seek(0)
        digest = hashlib.new(kind, before, usedforsecurity=False)
        while piece := file.read(1 << 20):
            digest.update(piece)
        return digest.hexdigest()

    if re.fullmatch("[0-9a-f]{40}", etag):
        return etag in (hashed("sha1", b"blob %d\0" % size), hashed("sha1"))
    return not re.fullmatch("[0-9a-f]{64}", etag) or etag == hashed("sha256")


def place_of(name: HubName, file: str, commit: str) -> tuple[Any, dict[str, str]]:
    """What the hub says of a file (location, etag, size), and the headers to ask for it with."""
    from huggingface_hub import constants, get_hf_file_metadata, hf_hub_url
    from huggingface_hub.utils import build_hf_headers

    url = hf_hub_url(name.repository, file, revision=commit)
    found = get_hf_file_metadata(url, timeout=constants.HF_HUB_ETAG_TIMEOUT)
    if not all(PLAIN_NAME.fullmatch(each or "") for each in (found.commit_hash, found.etag)):
        raise WrongAnswer(PAGE)
    headers = build_hf_headers()
    # A mirror may send us on to the hub itself, which wants the token for a gated model. No store gets it.
    if urlsplit(found.location)[:2] not in (urlsplit(url)[:2], urlsplit(constants.HUGGINGFACE_CO_URL_HOME)[:2]):
        headers.pop("authorization", None)
    return found, headers


def patiently(name: HubName, ask: Callable[[], T], got: Callable[[], int] | None = None) -> T:
    """What `ask` returns, which is called again after a failure that may pass. Raises the last one.

    :param got: of a download, how far it is. Whenever it has come further, the count of failures begins anew.
    """
    from huggingface_hub import errors

    _check_session()
    failures, furthest = 0, got() if got else 0
    while True:
        try:
            return ask()
        except (WrongAnswer, errors.HTTPError) as error:
            if got and got() > furthest:
                failures, furthest = 0, got()
            failures += 1
            seconds = _pause(error, failures, under_way=got is not None)
            if seconds is None or failures == TRIES:
                raise
            if seconds:
                log.warning("%s: asking the hub again in %d s, as %s", name, seconds, reason(error))
                sleep(seconds)
        except Exception as error:
            if type(error).__module__.startswith("socksio"):  # whose errors the HTTP client lets through
                raise OSError(f"the proxy that is set does not answer as one for SOCKS 5 does ({error})") from error
            raise


def _pause(error: Exception, failures: int, under_way: bool) -> int | None:
    """Seconds until the next try; None: it would end as this one did."""
    from huggingface_hub import errors

    usual: int = 2 ** (failures - 1)
    if not isinstance(error, errors.HfHubHTTPError):
        return None if _unreached(error) and not under_way else usual  # without a network, say so at once
    status = error.response.status_code
    if status in (408, 429) or status >= 500:
        asked = _asked_wait(error.response)
        return max(usual, asked) if asked <= LONGEST_WAIT else None
    if under_way and status in RUN_OUT and not isinstance(error, errors.RepositoryNotFoundError):
        return usual // 2
    return None


def _asked_wait(answer: Any) -> int:
    """Seconds, by Retry-After or by the hub's `RateLimit: "api";r=0;t=55`; 0: neither says any."""
    after = re.fullmatch("([0-9]{1,9})", answer.headers.get("Retry-After", ""))
    found = after or re.search(r"\br=0; *t=([0-9]{1,9})", answer.headers.get("RateLimit", ""))
    return int(found[1]) if found else 0


def _check_session() -> None:
    """Raise OSError where the environment keeps the hub's client from starting."""
    from huggingface_hub import get_session

    try:
        get_session()
    except ImportError as error:
        raise OSError(f"a SOCKS proxy is set, which takes the package socksio: {pip_command('socksio')}") from error
    except (OSError, ValueError, _httpx().InvalidURL) as error:
        variables = "HTTPS_PROXY, HTTP_PROXY, ALL_PROXY, NO_PROXY or SSL_CERT_FILE"
        raise OSError(f"{variables} is wrong: {reason(error)}") from error


def reason(error: Exception) -> str:
    """Why a request failed, in one line. Addresses in it have neither signature nor password."""
    from huggingface_hub import errors

    text = str(error) or type(error).__name__
    if isinstance(error, errors.HfHubHTTPError):
        answer = error.response
        text = f"it answers {answer.status_code} {answer.reason_phrase}"
        text += f" ({said})" if (said := answer.headers.get("X-Error-Message")) else ""
        text += f" and asks to wait {seconds} s" if (seconds := _asked_wait(answer)) else ""
    elif _unreached(error):
        proxies = sorted(f"{kind.upper()}_PROXY" for kind in getproxies() if kind in ("http", "https", "all"))
        text = f"there is no connection ({text})" + (f", with {' and '.join(proxies)} set" if proxies else "")
    elif isinstance(error, _httpx().TimeoutException):
        text = "it does not answer in time"
    elif isinstance(error, _httpx().TransportError):
        text = f"the connection broke ({text})"
    return without_secrets(" ".join(text.split()))


def without_secrets(text: str) -> str:
    """The same without user, password and query of the addresses in it."""
    return re.sub(r"://(?:[^\s/]*@)?([^\s?]*)(?:\?[^\s'\")]*)?", r"://\1", text)


def _unreached(error: Exception) -> bool:
    httpx = _httpx()
    return isinstance(error, (httpx.ConnectError, httpx.ConnectTimeout, httpx.ProxyError, httpx.UnsupportedProtocol))


def _httpx() -> Any:
    """The HTTP client of this version of huggingface_hub: httpx or httpx2."""
    from huggingface_hub import errors

    return import_module(errors.HTTPError.__module__.partition(".")[0])
