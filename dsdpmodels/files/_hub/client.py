"""HTTP requests to the Hugging Face hub, with timeouts, retries and validation of every response.

huggingface_hub's downloader writes whatever arrives and only checks the size afterwards, so it is not used here. Its
session (with proxies and offline mode), access token and exceptions are reused.
"""

from __future__ import annotations

import hashlib
import logging
import re
from collections.abc import Callable
from importlib import import_module
from time import sleep
from typing import Any, BinaryIO, Protocol
from urllib.parse import urlsplit
from urllib.request import getproxies

from dsdpmodels.base import ModelError
from dsdpsystem._install import pip_command

from .cache import HubName

MAX_ATTEMPTS = 5
"""Consecutive failed requests after which a download is abandoned. Retries wait 1, 2, 4 and 8 seconds."""
MAX_RETRY_WAIT_S = 600
"""Maximum seconds to wait when the hub asks for a delay. Its rate limits use a five-minute window."""
MAX_TIMEOUT_S = 86_400
"""Limit of the hub's configurable timeouts. The HTTP client raises OverflowError for one of over 24 days."""
EXPIRED_URL_STATUSES = (400, 401, 403, 410)
"""HTTP statuses that storage servers return for an expired signed URL."""
PLAIN_NAME = re.compile(r"[^./\\][^/\\]*")
"""Commits and etags must match this pattern, because they become file names in the cache."""
NOT_A_HUB_MESSAGE = "the response is not from a Hugging Face hub; it may be a proxy's page"
log = logging.getLogger("dsdp.models")

OffsetCallback = Callable[[int], None]
"""Progress callback. Takes the file offset that the download has reached."""


class UnexpectedResponse(OSError):
    """A response that reports success but does not contain what was requested."""


class RemoteFile(Protocol):
    """A file on the hub or on peers. `Remote` documents the members."""

    etag: str
    size: int | None

    def known_size(self) -> int: ...

    def read(self, out: BinaryIO, end: int, show: OffsetCallback) -> None: ...

    def read_all(self, out: BinaryIO, show: OffsetCallback) -> None: ...


class Remote:
    """A file on the hub. The constructor and reads raise ModelError, and errors that `hub_errors` converts to it."""

    def __init__(self, name: HubName, file: str, commit: str, size: int = 0) -> None:
        """`size` is the file size in bytes, used if the hub does not report one; 0 means unknown."""
        self._name, self._file, self._requested_commit = name, file, commit
        self._metadata, self._headers = with_retries(name, lambda: file_metadata(name, file, commit))
        self._stale = False
        self.commit: str = self._metadata.commit_hash
        """The commit that was served. A mirror that stores only one revision returns it regardless of the request."""
        self.etag: str = self._metadata.etag
        """Identifies the file's content."""
        self.size: int | None = self._metadata.size if self._metadata.size is not None else size or None

    def require_commit(self) -> Remote:
        """Return self, or raise ModelError if the hub served a different revision than the one requested."""
        if self.commit != self._requested_commit:
            raise self._changed()
        return self

    def known_size(self) -> int:
        """Return the size in bytes, which range requests need. Raise ModelError if it is unknown."""
        if self.size is None:
            raise ModelError(f"the hub does not report the size of {self._file}: run `dsdp pull {self._name}`")
        return self.size

    def read(self, out: BinaryIO, end: int, show: OffsetCallback, *, or_all: bool = False) -> None:
        """Download the bytes from `out.tell()` up to `end` to the same offsets in `out`.

        Even after an error, the data up to `out.tell()` is valid.

        :param or_all: accept a server without range support, which restarts at the first byte.
        """
        with_retries(self._name, lambda: self._get(out, end, show, or_all), out.tell)

    def read_all(self, out: BinaryIO, show: OffsetCallback, digest: str = "") -> None:
        """Download from `out.tell()` to the end, then verify the whole file against `digest`, or else the etag.

        Invalid data is removed from `out`, which must be readable.
        """
        try:
            if self.size is None or out.tell() > self.size:
                out.seek(0)
            with_retries(self._name, lambda: self._get(out, self.size, show, True), out.tell)
        finally:
            out.truncate()
        if not has_digest(out, digest or self.etag):
            out.truncate(0)
            raise self.checksum_error()

    def checksum_error(self) -> ModelError:
        """Return the error for a downloaded file whose digest differs from the hub's."""
        return ModelError(f"{self._name}: {self._file} failed its checksum; pull it again")

    def _changed(self) -> ModelError:
        return ModelError(f"{self._name} changed on the hub during the download; try again")

    def _get(self, out: BinaryIO, end: int | None, show: OffsetCallback, or_all: bool) -> None:
        """Make one GET request. `end` is None for a file of unknown size."""
        from huggingface_hub import constants, get_session
        from huggingface_hub.utils import hf_raise_for_status

        if end is not None and out.tell() >= end:
            return  # complete, even if the connection broke after the last byte
        if self._stale:  # the signed URL may have expired, or the file may have changed
            self._metadata, self._headers = file_metadata(self._name, self._file, self._requested_commit)
            if self._metadata.etag != self.etag:
                raise self._changed()
        self._stale = True
        start = 0 if end is None else out.tell()
        headers = self._headers | {"Accept-Encoding": "identity"}
        if end is not None and not (or_all and (start, end) == (0, self.size)):
            headers["Range"] = f"bytes={start}-{end - 1}"
        limit = constants.HF_HUB_DOWNLOAD_TIMEOUT
        with get_session().stream("GET", self._metadata.location, headers=headers, timeout=limit) as response:
            hf_raise_for_status(response)
            first, last = self._span(response, start, end, or_all)
            received = out.seek(first)
            for piece in response.iter_bytes():
                received += len(piece)
                out.write(piece if end is None else piece[: end - out.tell()])
                show(out.tell())
                if end is not None and received > end:
                    break
        if end is not None and (received < end or received > (last or end)):  # a connection that breaks raises instead
            out.seek(first)
            raise UnexpectedResponse(f"the response for {self._file} does not have the requested length")
        self._stale = False

    def _span(self, response: Any, start: int, end: int | None, or_all: bool) -> tuple[int, int | None]:
        """Return the byte range that a response contains, according to its headers. Raises UnexpectedResponse."""
        headers = response.headers
        compressed = headers.get("Content-Encoding", "identity") != "identity"
        length = None if compressed else headers.get("Content-Length")
        if not or_all and any(_etag_in(each) not in ("", self.etag) for each in (*response.history, response)):
            raise UnexpectedResponse(f"the server sent a different version of {self._file} than requested")
        if response.status_code == 206 and end is not None:
            wanted, content_range = f"bytes {start}-{end - 1}/{self.size}", headers.get("Content-Range", "")
            if compressed or content_range.lower() != wanted or length not in (None, str(end - start)):
                raise UnexpectedResponse(f"the response is not the requested {wanted} of {self._file}")
            return start, end
        whole = self.size is None or length == str(self.size) or (length is None and or_all and not start)
        if response.status_code != 200 or not whole:
            raise UnexpectedResponse(NOT_A_HUB_MESSAGE)
        if not or_all:
            raise UnexpectedResponse(f"the server sends whole files only; download them with `dsdp pull {self._name}`")
        return 0, self.size


def _etag_in(response: Any) -> str:
    """Return the etag of a hub response. Return "" for storage servers, which use different etags."""
    if "X-Repo-Commit" not in response.headers:
        return ""
    etag = response.headers.get("X-Linked-Etag") or ("" if response.is_redirect else response.headers.get("ETag", ""))
    return etag.removeprefix("W/").strip('"')


def has_digest(file: BinaryIO, etag: str) -> bool:
    """Return whether a file matches `etag`. Also return True if the etag is not a digest.

    The hub uses SHA-256 for large files and Git's object id for the others (plain SHA-1 on some mirrors).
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


def file_metadata(name: HubName, file: str, commit: str) -> tuple[Any, dict[str, str]]:
    """Return the hub's metadata for a file (location, etag, size) and the headers to request the file with."""
    from huggingface_hub import constants, get_hf_file_metadata, hf_hub_url
    from huggingface_hub.utils import build_hf_headers

    url = hf_hub_url(name.repository, file, revision=commit)
    found = get_hf_file_metadata(url, timeout=constants.HF_HUB_ETAG_TIMEOUT)
    if not all(PLAIN_NAME.fullmatch(each or "") for each in (found.commit_hash, found.etag)):
        raise UnexpectedResponse(NOT_A_HUB_MESSAGE)
    headers = build_hf_headers()
    # A mirror may redirect to the hub itself, which needs the token for a gated model. Storage servers never get it.
    if urlsplit(found.location)[:2] not in (urlsplit(url)[:2], urlsplit(constants.HUGGINGFACE_CO_URL_HOME)[:2]):
        headers.pop("authorization", None)
    return found, headers


def with_retries[T](name: HubName, request: Callable[[], T], bytes_done: Callable[[], int] | None = None) -> T:
    """Return `request()`, retrying after transient failures. Raise the last error if the retries run out.

    :param bytes_done: returns a download's progress. Any progress resets the failure count.
    """
    from huggingface_hub import errors

    _prepare_session()
    failures, furthest = 0, bytes_done() if bytes_done else 0
    while True:
        try:
            return request()
        except (UnexpectedResponse, errors.HTTPError) as error:
            if bytes_done and bytes_done() > furthest:
                failures, furthest = 0, bytes_done()
            failures += 1
            seconds = _retry_delay(error, failures, downloading=bytes_done is not None)
            if seconds is None or failures == MAX_ATTEMPTS:
                raise
            if seconds:
                log.warning("%s: retrying the hub request in %d s: %s", name, seconds, reason(error))
                sleep(seconds)
        except Exception as error:
            if type(error).__module__.startswith("socksio"):  # the HTTP client does not wrap these errors
                raise OSError(f"the configured proxy does not respond like a SOCKS 5 proxy ({error})") from error
            raise


def _retry_delay(error: Exception, failures: int, downloading: bool) -> int | None:
    """Return the seconds to wait before retrying, or None if a retry is pointless."""
    from huggingface_hub import errors

    backoff: int = 2 ** (failures - 1)
    if not isinstance(error, errors.HfHubHTTPError):
        return None if _is_connect_error(error) and not downloading else backoff  # fail fast without a network
    status = error.response.status_code
    if status in (408, 429) or status >= 500:
        retry_after = _retry_after(error.response)
        return max(backoff, retry_after) if retry_after <= MAX_RETRY_WAIT_S else None
    if downloading and status in EXPIRED_URL_STATUSES and not isinstance(error, errors.RepositoryNotFoundError):
        return backoff // 2
    return None


def _retry_after(response: Any) -> int:
    """Return the seconds to wait according to Retry-After or `RateLimit: "api";r=0;t=55`, or 0 if neither is set."""
    after = re.fullmatch("([0-9]{1,9})", response.headers.get("Retry-After", ""))
    found = after or re.search(r"\br=0; *t=([0-9]{1,9})", response.headers.get("RateLimit", ""))
    return int(found[1]) if found else 0


def _prepare_session() -> None:
    """Limit the timeouts of the hub's HTTP client. Raise OSError if an environment variable keeps it from starting."""
    from huggingface_hub import constants, get_session

    for name in ("HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT"):
        setattr(constants, name, min(getattr(constants, name), MAX_TIMEOUT_S))
    try:
        get_session()
    except ImportError as error:
        raise OSError(f"a SOCKS proxy is set, which requires the socksio package: {pip_command('socksio')}") from error
    except (OSError, ValueError, _httpx().InvalidURL) as error:
        variables = "HTTPS_PROXY, HTTP_PROXY, ALL_PROXY, NO_PROXY or SSL_CERT_FILE"
        raise OSError(f"{variables} is wrong: {reason(error)}") from error


def reason(error: Exception) -> str:
    """Return a one-line reason for a failed request, with signatures and passwords removed from URLs."""
    from huggingface_hub import errors

    text = str(error) or type(error).__name__
    if isinstance(error, errors.HfHubHTTPError):
        response = error.response
        text = f"the server returned {response.status_code} {response.reason_phrase}"
        text += f" ({detail})" if (detail := response.headers.get("X-Error-Message")) else ""
        text += f" and asked to wait {seconds} s" if (seconds := _retry_after(response)) else ""
    elif _is_connect_error(error):
        proxies = sorted(f"{kind.upper()}_PROXY" for kind in getproxies() if kind in ("http", "https", "all"))
        text = f"there is no connection ({text})" + (f", with {' and '.join(proxies)} set" if proxies else "")
    elif isinstance(error, _httpx().TimeoutException):
        text = "the request timed out"
    elif isinstance(error, _httpx().TransportError):
        text = f"the connection broke ({text})"
    return without_secrets(" ".join(text.split()))


def without_secrets(text: str) -> str:
    """Return `text` with the user, password and query string removed from every URL."""
    return re.sub(r"://(?:[^\s/]*@)?([^\s?]*)(?:\?[^\s'\")]*)?", r"://\1", text)


def _is_connect_error(error: Exception) -> bool:
    httpx = _httpx()
    return isinstance(error, (httpx.ConnectError, httpx.ConnectTimeout, httpx.ProxyError, httpx.UnsupportedProtocol))


def _httpx() -> Any:
    """Return the HTTP client module that this version of huggingface_hub uses: httpx or httpx2."""
    from huggingface_hub import errors

    return import_module(errors.HTTPError.__module__.partition(".")[0])
