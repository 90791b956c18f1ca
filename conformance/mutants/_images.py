"""Mutants for images."""

from __future__ import annotations

from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch

TRANSFER = "dsdproto._image_transfer"
_TABLE = (
    ("overlap", "accepts overlapping images", "IM-1", "verifier/images-bad-spans",
     Patch("dsdproto.wire.checks", "image.position < end or ", "")),
    ("any-width", "accepts rows of any width", "IM-2", "verifier/images-bad-rows",
     Patch("dsdproto._images", "image.hidden != offer.image_hidden", "False")),
    ("no-offset", "ignores the offset of a request", "IM-3", "leader/images",
     Patch(TRANSFER, "data[request.offset : end]", "data[: request.length]")),
    ("any-value", "accepts NaN", "IM-4", "verifier/images-bad-rows", Patch(TRANSFER, "not in_range(rows)", "False")),
    ("one-domain", "shares rows between domains", "IM-5", "verifier/images-domain",
     Patch(TRANSFER, "self.opening.domain if isinstance(self.opening, Assign) else None", 'b""')),
    ("all-equal", "answers from another picture's cache", "IM-6", "verifier/images",
     Patch("dsdproto._images", "+ image.digest +", "+")),
    ("unstored", "enlists without the rows", "IM-7", "voter/images",
     Patch(TRANSFER, "WITH_ROWS = (Open, Assign, Enlist)", "WITH_ROWS = (Open, Assign)")),
    ("no-runs", "computes a part of a run", "IM-8", "stage/images",
     Patch("dsdproto._coordinates", 'int.from_bytes((coordinates or b"")[-4:])', "0")),
    ("big-endian", "reads TM-1's rows as big-endian", "IM-9", "verifier/images",
     Patch("dsdpmodels.tm1", 'token.row, "little"', 'token.row, "big"')),
)  # fmt: skip

MUTANTS: tuple[Mutant, ...] = tuple(
    Mutant(f"images-{name}", fault, clause, case.partition("/")[0], (case,), (patch,))
    for name, fault, clause, case, patch in _TABLE
)
