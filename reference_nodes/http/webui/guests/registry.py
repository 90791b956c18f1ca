"""The persistent guest list, and the one-time tickets that admit guests. Only digests of tickets and keys are kept."""

from __future__ import annotations

import json
import math
import re
import secrets
import time
import unicodedata
from dataclasses import dataclass, replace
from pathlib import Path

import trio

from dsdpmodels.disk import from_json
from dsdpmodels.files._text import read_text
from dsdproto.identity import guest_id
from reference_nodes.errors import ConfigError
from reference_nodes.http.base.errors import ApiError, invalid
from reference_nodes.network.guests import MAX_GUESTS
from reference_nodes.paths import replace_file

FILE = "guests.json"
MAX_TICKETS = 64
"""Maximum outstanding tickets. Beyond this, the one that expires first is dropped."""
MAX_NAME_LENGTH = 40
MAX_FORM_BYTES = 4096
"""The largest request body with a ticket or a name."""
BLANKS = re.compile(r"[\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180f\u2800\ufe00-\ufe0f\U000e0100-\U000e01ef]")
"""Invisible characters outside Unicode's category Cf: fillers and variation selectors."""


@dataclass(frozen=True, slots=True)
class Guest:
    id: bytes
    """The node id, which is a digest of the guest's key (clause G-2)."""
    name: str
    """A single-line display name chosen by the guest."""
    since: int
    """Unix time at which the guest joined."""


class GuestRegistry:
    """The guests of the node whose identity is stored in ``directory``. Tickets do not survive a restart.

    Raises :class:`ConfigError` for a file that cannot be read.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE
        self.guests = {guest.id: guest for guest in _read(self._path)}
        self._tickets: dict[bytes, float] = {}
        """Expiry time on Trio's clock, by ticket digest."""
        self._writing = trio.Lock()

    def ticket(self, seconds: float = math.inf) -> str:
        """Issue a 128-bit secret that admits one browser and expires after ``seconds``."""
        if len(self._tickets) >= MAX_TICKETS:
            del self._tickets[min(self._tickets, key=self._tickets.__getitem__)]
        ticket = secrets.token_urlsafe(16)
        self._tickets[guest_id(ticket)] = trio.current_time() + seconds
        return ticket

    def check_room(self) -> None:
        """Raise :class:`ApiError` if the guest limit is reached."""
        if len(self.guests) >= MAX_GUESTS:
            text = f"This machine has reached its limit of {MAX_GUESTS} guests. Ask its owner to remove one."
            raise ApiError(409, text, code="too_many_guests")

    async def enter(self, ticket: str, name: str) -> tuple[Guest, str]:
        """Redeem a ticket and return the new guest and its key. On :class:`ApiError`, the ticket is not spent."""
        async with self._writing:
            if self._tickets.get(guest_id(ticket), -math.inf) < trio.current_time():
                raise ApiError(403, "This QR code was already used or has expired. Get a new one.", code="bad_ticket")
            self.check_room()
            key = secrets.token_hex(16)
            guest = Guest(guest_id(key), self._unique_name(name), int(time.time()))
            await self._save(self.guests | {guest.id: guest})
            self._tickets.pop(guest_id(ticket), None)
            return guest, key

    async def rename(self, guest: bytes, name: str) -> Guest | None:
        """Rename a guest and return it, or None if it has been removed. Raises :class:`ApiError`."""
        async with self._writing:
            if guest in self.guests:
                await self._save(
                    self.guests | {guest: replace(self.guests[guest], name=self._unique_name(name, guest))}
                )
            return self.guests.get(guest)

    async def remove(self, guest: bytes) -> None:
        """Remove a guest. Raises :class:`ApiError` if the list cannot be saved."""
        async with self._writing:
            await self._save({key: other for key, other in self.guests.items() if key != guest})

    def _unique_name(self, text: str, guest: bytes | None = None) -> str:
        """Validate a name and append a number if it is taken, so the owner can tell two similar phones apart."""
        wanted = name = " ".join(text.split())
        controls = any(unicodedata.category(each) in ("Cc", "Cs") for each in name)
        if controls or len(name) > MAX_NAME_LENGTH or not _visible(name):
            raise invalid("name", f"has to be 1 to {MAX_NAME_LENGTH} visible characters, without control characters.")
        taken, number = {_visible(other.name) for other in self.guests.values() if other.id != guest}, 1
        while _visible(name) in taken:
            number += 1
            name = f"{wanted[: MAX_NAME_LENGTH - 3]} {number}"
        return name

    async def _save(self, guests: dict[bytes, Guest]) -> None:
        listed = [{"id": each.id.hex(), "name": each.name, "since": each.since} for each in guests.values()]
        try:
            await trio.to_thread.run_sync(replace_file, self._path, json.dumps({"guests": listed}).encode(), 0o600)
        except OSError as error:
            text = f"The machine cannot write its list of guests ({error.strerror}), so nothing was changed."
            raise ApiError(507, text, code="not_stored") from error
        self.guests = guests


def _visible(name: str) -> str:
    """Return what a reader sees of a name. The stored name keeps its joiners, which emoji and Persian need."""
    shown = "".join(each for each in name if unicodedata.category(each) != "Cf")
    return " ".join(BLANKS.sub("", unicodedata.normalize("NFKC", shown)).split())


def _read(path: Path) -> list[Guest]:
    try:
        listed = from_json(read_text(path))["guests"]
        return [Guest(bytes.fromhex(each["id"]), str(each["name"]), int(each["since"])) for each in listed]
    except FileNotFoundError:
        return []
    except (OSError, ValueError, LookupError, TypeError, OverflowError) as error:
        raise ConfigError(
            f"{path} is not a valid guest list ({type(error).__name__}: {error}).",
            "Fix the file, or delete it and give each guest a new QR code.",
        ) from error
