"""The demo runs on newer Python versions with their latest packages (see setup/pythons.sh)."""

from __future__ import annotations

import pytest

from tests.platforms import guests
from tests.platforms.locations import PLATFORMS

pytestmark = [pytest.mark.platforms, pytest.mark.model]


@pytest.mark.parametrize("version", ["3.13", "3.14"])
def test_the_demo(version: str) -> None:
    guests.check_demo(str(PLATFORMS / f"python{version}" / "bin" / "python"), "--max-tokens", "16")
