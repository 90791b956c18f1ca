"""The input line of ``dsdp chat``: editing, multi-line paste and history."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from prompt_toolkit import PromptSession
from prompt_toolkit.history import FileHistory
from prompt_toolkit.key_binding import KeyBindings, KeyPressEvent
from prompt_toolkit.keys import Keys

from reference_nodes.cli.chat_input import Line, as_typed
from reference_nodes.paths import CHAT_HISTORY_FILE


class _PrivateHistory(FileHistory):
    """A history file that only its owner can read. If it is unusable, the history stays in memory."""

    def __init__(self, path: Path, rewrite: Callable[[str], str] = str) -> None:
        super().__init__(path)
        self._rewrite = rewrite

    def append_string(self, string: str) -> None:
        super().append_string(self._rewrite(string))

    def load_history_strings(self) -> Iterable[str]:
        with suppress(OSError):
            yield from super().load_history_strings()

    def store_string(self, string: str) -> None:
        with suppress(OSError, UnicodeError):
            os.close(os.open(self.filename, os.O_CREAT | os.O_WRONLY, 0o600))
            super().store_string(string)


def line_editor(home: Path) -> Callable[[str], str]:
    """Return a replacement for :func:`input` that saves its history in the data directory ``home``.

    Its result is a :class:`Line`, which says whether its ends were pasted.
    """
    keys = KeyBindings()
    pastes: list[str] = []

    @keys.add(Keys.BracketedPaste)
    def paste(event: KeyPressEvent) -> None:
        text = event.data.replace("\r\n", "\n").replace("\r", "\n")
        pastes.append(text.strip())
        event.current_buffer.insert_text(text)

    @keys.add("escape", "enter")
    def insert_newline(event: KeyPressEvent) -> None:
        event.current_buffer.insert_text("\n")

    def classify(entered: str) -> Line:
        line = Line(entered)
        line.literal_start = any(text and line.lstrip().startswith(text) for text in pastes)
        line.literal_end = any(text and line.rstrip().endswith(text) for text in pastes)
        return line

    path = Path(os.devnull) if os.environ.get("DSDP_NO_HISTORY") else home / CHAT_HISTORY_FILE
    # A recalled entry counts as typed.
    history = _PrivateHistory(path, lambda entered: as_typed(classify(entered)))
    session: PromptSession[str] = PromptSession(history=history, key_bindings=keys, enable_suspend=True)

    def read(prompt: str) -> str:
        pastes.clear()
        return classify(session.prompt(prompt))

    return read
