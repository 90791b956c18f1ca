"""The demo runs on the latest Python with its latest packages (see setup/pythons.sh)."""

from __future__ import annotations

import pytest

from tests.platforms import guests
from tests.platforms.locations import PLATFORMS

pytestmark = [pytest.mark.platforms, pytest.mark.model]


def test_the_demo() -> None:
    guests.check_demo(str(PLATFORMS / "python3.15" / "bin" / "python"), "--max-tokens", "16")
