"""All mutants and all odd nodes, by name."""

from __future__ import annotations

from conformance.mutants import (
    _bytes,
    _drafts,
    _entrance,
    _guesses,
    _guests,
    _links,
    _prefill,
    _remembering,
    _sessions,
    _verdicts,
    _views,
    _voters,
    broken_audits,
    broken_bytes,
    broken_company,
    broken_details,
    broken_followers,
    broken_guesses,
    broken_histories,
    broken_leaders,
    broken_links,
    broken_numbers,
    broken_parameters,
    broken_readers,
    broken_receipts,
    broken_stages,
    broken_state,
    broken_workers,
)
from conformance.mutants.kinds import Mutant, Odd
from conformance.mutants.odd_nodes import ODD as ALL_ODD

PARTS = (
    broken_bytes,
    broken_numbers,
    broken_readers,
    broken_details,
    broken_links,
    broken_company,
    broken_workers,
    broken_leaders,
    broken_followers,
    broken_state,
    broken_stages,
    broken_parameters,
    broken_receipts,
    broken_audits,
    broken_histories,
    broken_guesses,
    _bytes,
    _drafts,
    _entrance,
    _guesses,
    _guests,
    _prefill,
    _remembering,
    _links,
    _sessions,
    _verdicts,
    _views,
    _voters,
)
MUTANTS: dict[str, Mutant] = {mutant.name: mutant for part in PARTS for mutant in part.MUTANTS}
ODD: dict[str, Odd] = {odd.name: odd for odd in ALL_ODD}
