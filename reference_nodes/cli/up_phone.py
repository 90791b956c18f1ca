"""The guest URL of ``dsdp up``: stored for ``dsdp qr`` while the node runs. It is a secret, so only JSON has it."""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from reference_nodes.cli.serving import json_line
from reference_nodes.cli.url_files import read_url, store_url
from reference_nodes.local.terminal_output import echo

if TYPE_CHECKING:
    from reference_nodes.http import HttpOptions
    from reference_nodes.http.base.options import Invitation

log = logging.getLogger("dsdp.up")

GUEST_URL_FILE = "node.guest"
"""File in the identity directory with the node's process ID and its current guest URL, which is a secret."""


def read_guest_url(directory: Path) -> str | None:
    """Return the guest URL of the node that runs with this identity directory, if it has one."""
    return read_url(directory / GUEST_URL_FILE)


class GuestUrls:
    """Reports each guest URL of one node, and each guest that joins."""

    def __init__(self, directory: Path, as_json: bool) -> None:
        self._file, self._json = directory / GUEST_URL_FILE, as_json
        self.first: str | None = None
        """The URL for the ``ready`` event."""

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
            store_url(self._file, url)
        except OSError as error:
            self.close()  # The previous URL has been used.
            log.warning("`dsdp qr` will not work: cannot write %s: %s", self._file, error.strerror)
        if self.first is None:
            self.first = url
        elif self._json:
            json_line(event="phone", phone=url)

    def _on_guest(self, name: str) -> None:
        if self._json:
            json_line(event="guest", name=name)
        else:
            echo(f"guest    {name} joined")
