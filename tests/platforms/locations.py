"""The directory in which the `setup/` scripts install other platforms."""

from __future__ import annotations

import os
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PLATFORMS = Path(os.environ.get("PLATFORMS", ROOT / ".platforms")).absolute()
