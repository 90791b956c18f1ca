"""Attach the images whose paths a user has typed into a message, or dropped on the terminal."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from urllib.parse import urlsplit
from urllib.request import url2pathname

from dsdpsystem._processes import split
from reference_nodes.display.progress import say
from reference_nodes.text.image_input import Part, load_image

SUFFIXES = (".png", ".jpg", ".jpeg", ".webp", ".gif", ".bmp", ".avif", ".heic")
PATH_START = re.compile(r"""(?<![^\s?(])["']?(?:file://|~?/|\.\.?[/\\]|[A-Za-z]:\\)""")
PATH_END = re.compile(rf"""(?:{"|".join(map(re.escape, SUFFIXES))})(?!\.?\w)["']?""", re.IGNORECASE)
WORD = re.compile(r"""(?:"[^"]*"|'[^']*'|\\.|\S)+""")
MAX_PATH_CHARACTERS = 1024
MAX_SEARCHED_CHARACTERS = 8192


def local_path(text: str) -> str:
    """Convert a local ``file:`` URL, which some terminals insert for a dropped file. Other text is unchanged."""
    return url2pathname(urlsplit(text).path) if text.startswith(("file:///", "file://localhost/")) else text


def find_images(text: str) -> Iterator[tuple[slice, str]]:
    """Yield the place and the path of each existing image file. A bare file name is only a mention."""
    position = 0
    while start := PATH_START.search(text, position, MAX_SEARCHED_CHARACTERS):
        position = start.end()
        for end in PATH_END.finditer(text, position, position + MAX_PATH_CHARACTERS):
            place = slice(start.start(), end.end())
            if path := _existing_file(text[place]):
                yield place, path
                position = place.stop
                break


def _existing_file(text: str) -> str | None:
    paths = [text]
    with suppress(ValueError):  # Most terminals quote a path as a shell would.
        if len(words := split(text)) == 1:
            paths += words
    # On Windows, looking up a path with two leading slashes would contact another machine.
    local = (path for path in map(local_path, paths) if not path.startswith(("//", "/\\", "\\\\")) and "\0" not in path)
    return next((path for path in local if os.path.isfile(os.path.expanduser(path))), None)


def split_paths(text: str) -> tuple[list[str], str]:
    """Split the argument of ``/image`` into paths, which need not exist, and the message that follows them."""
    if os.path.exists(os.path.expanduser(whole := text.strip('"'))):
        return [whole], ""
    paths: list[str] = []
    for word in WORD.finditer(text):
        path = word[0]
        with suppress(ValueError):
            path = local_path(" ".join(split(path)))
        if paths and not (path.lower().endswith(SUFFIXES) or os.path.isfile(path)):
            return paths, text[word.start() :]
        paths.append(path)
    return paths, ""


def with_dropped_images(text: str, detail: str, interactive: bool, advice: str) -> list[Part]:
    """Split a message into text and images, and say what is attached. Raises UsageError.

    Piped text and pasted documents may come from anybody, so their paths only get a hint to use ``advice``.
    """
    parts: list[Part] = []
    position = 0
    for place, path in find_images(text):
        if not interactive or "\n" in text:
            say(f"note: the path {path} is sent as text; use {advice} to attach the image")
            break
        parts += [text[position : place.start], replace(load_image(path, detail), typed_path=text[place])]
        position = place.stop
        say(f"attached: {path}")
    return [*parts, text[position:]]
