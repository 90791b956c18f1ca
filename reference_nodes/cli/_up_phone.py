"""The guest URL of ``dsdp up``: printed, and stored for ``dsdp qr`` while the node runs."""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from reference_nodes.cli.serving import json_line
from reference_nodes.paths import replace_file
from reference_nodes.plain import plain
from reference_nodes.process_file import process_of

if TYPE_CHECKING:
    from reference_nodes.http import HttpOptions
    from reference_nodes.http.options import Invitation

log = logging.getLogger("dsdp.up")

GUEST_URL_FILE = "node.guest"
"""File in the identity directory with the node's process ID and its current guest URL, which is a secret."""


def read_guest_url(directory: Path) -> str | None:
    """Return the guest URL of the node that runs with this identity directory, if it has one."""
    try:
        process, url = (directory / GUEST_URL_FILE).read_text("utf-8").splitlines()
    except (FileNotFoundError, ValueError):
        return None
    return url if process == str(process_of(directory)) else None  # A crashed node leaves its file behind.


class GuestUrls:
    """Reports each guest URL of one node, and each guest that joins."""

    def __init__(self, directory: Path, as_json: bool) -> None:
        self._file, self._json = directory / GUEST_URL_FILE, as_json
        self.first: str | None = None
        """The URL for the start screen."""

    def attach(self, http: HttpOptions) -> HttpOptions:
        """Return ``http`` with callbacks to this object."""
        return replace(http, on_code=self._on_invitation, on_guest=self._on_guest)

    def close(self) -> None:
        """Delete the stored URL, which expires with the node."""
        if self.first is not None:
            with suppress(OSError):
                self._file.unlink()

    def _on_invitation(self, invitation: Invitation) -> None:
        url = invitation.address
        try:
            replace_file(self._file, f"{os.getpid()}\n{url}\n".encode(), 0o600)
        except OSError as error:
            self.close()  # The previous URL has been used.
            log.warning("`dsdp qr` will not work: cannot write %s: %s", self._file, error.strerror)
        if self.first is None:
            self.first = url
        elif self._json:
            json_line(event="phone", phone=url)
        else:
            print(f"next phone    {url}", flush=True)

    def _on_guest(self, name: str) -> None:
        if self._json:
            json_line(event="guest", name=name)
        else:
            print(f"guest    {plain(name)} joined", flush=True)
