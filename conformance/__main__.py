"""The command ``dsdp-conformance``, also as ``python -m conformance``. Says what to install where that is missing."""

from __future__ import annotations

import gc
import sys

from dsdpsystem._install import install_command

NEEDED = ("cbor2", "cryptography", "numpy", "trio", "wsproto", "jinja2", "markupsafe")


def main() -> int:
    try:
        from conformance.cli import main as run
    except ImportError as error:
        if (error.name or "").partition(".")[0] not in NEEDED:
            raise
        print(f"dsdp-conformance: {error.name} is not installed: {install_command()}", file=sys.stderr)
        return 2
    gc.set_threshold(50_000, 20, 100)  # A run keeps every case's wire log, and full collections would rescan them.
    return run()


if __name__ == "__main__":
    sys.exit(main())
