"""Where the HTTP side listens, and with which keys."""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from reference_nodes import textfiles
from reference_nodes.addresses import HIGHEST_PORT, split_address
from reference_nodes.config import ConfigError
from reference_nodes.network.interfaces import choose_interfaces, is_loopback

KEY_VARIABLE = "DSDP_API_KEY"
LOOPBACK = "127.0.0.1"
EVERYWHERE = ("0.0.0.0", "::")
"""Stand for all addresses of a machine."""
_ORIGIN = re.compile(r"https?://(\[[0-9a-f:.]{2,45}\]|[a-z0-9._-]{1,253})(:[0-9]{1,5})?/?", re.I | re.A)


class Invitation(NamedTuple):
    """What lets one browser in as a guest."""

    address: str
    """with the ticket in it"""
    code: list[list[int]]
    """the same as a QR code without its margin: rows, with 1 for dark"""


@dataclass(frozen=True)
class HttpOptions:
    """Raises :class:`ConfigError` for an address beyond this machine without a key, for a key that no header can
    carry, and for a ``public_url`` that is more or less than an origin.
    """

    port: int
    """0: any free one"""
    host: str = LOOPBACK
    api_key: str | None = field(default=None, repr=False)
    """that every request has to bring; None: none"""
    page_key: str = field(default_factory=lambda: secrets.token_urlsafe(16), repr=False)
    """that changing the cluster needs; part of the page's address"""

    home: Path | None = None
    """where the cluster's authority may be kept, for the page's *Add a machine*; None: that is not offered"""
    join_port: int = 0
    """where a newcomer with a token is waited for; 0: any free one"""
    join_command: str = "dsdp join"
    """what to run on the other machine, with the token behind it"""

    public_url: str | None = None
    """at which a proxy leads guests to the node's own port; None: they come to that port itself"""
    on_code: Callable[[Invitation], None] | None = None
    """gets an invitation for a phone at the start, and another whenever the last one was used"""
    on_guest: Callable[[str], None] | None = None
    """gets the name of each new guest"""

    def __post_init__(self) -> None:
        if self.api_key is None and self.host.lower() != "localhost" and not is_loopback(self.host):
            raise ConfigError(
                f"HTTP at {self.host} can be reached from other machines, and there is no API key.",
                f"Give one in ${KEY_VARIABLE}, with --api-key-file or --api-key, or listen on {LOOPBACK}.",
            )
        for key in (self.api_key, self.page_key):
            if key is not None and not (key.isascii() and key.isprintable() and key and " " not in key):
                raise ConfigError("an API key has to be printable ASCII without spaces, and not empty.")
        if self.public_url is not None and not _ORIGIN.fullmatch(self.public_url):
            raise ConfigError(f"{self.public_url!r} is no address for guests.", "Write https://HOST[:PORT], no path.")


def usual_addresses() -> list[str]:
    """Of this machine, as others on its networks reach it."""
    return [address for item in choose_interfaces() for address in item.addresses]


def parse_place(text: str) -> tuple[str, int]:
    """(host, port) from PORT, HOST:PORT or [IPV6]:PORT. Raises :class:`ConfigError`."""
    found = split_address(text)
    if found is None or found[1] > HIGHEST_PORT:
        raise ConfigError(f"{text!r} is no place to serve HTTP.", "Write PORT, HOST:PORT or [IPV6]:PORT.")
    return found[0] or LOOPBACK, found[1]


def find_key(given: str | None, file: Path | None, environment: Mapping[str, str]) -> str | None:
    """The API key from the command line, a file, or the environment, in this order. Raises :class:`ConfigError`."""
    if given is not None and file is not None:
        raise ConfigError("there are two API keys: one given, one in a file.", "Leave one out.")
    if file is not None:
        try:
            return textfiles.read(file).strip()
        except (OSError, textfiles.TextError) as error:
            # A TextError quotes the text before the bad byte, which is part of the key.
            why = error if isinstance(error, OSError) else "it is not ASCII text, saved as UTF-8 or UTF-16"
            raise ConfigError(f"cannot read the API key from {file}: {why}.") from None
    return given if given is not None else environment.get(KEY_VARIABLE)
