"""``python -m conformance.versions NAME``: freezes the current version of the specification under that name."""

from __future__ import annotations

import sys

from conformance.versions.frozen import VersionError, freeze, names


def main() -> int:
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        print(f"{__doc__}\nfrozen: {', '.join(names())}", file=sys.stderr)
        return 2
    try:
        print(freeze(sys.argv[1]))
    except VersionError as error:
        print(error, file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
