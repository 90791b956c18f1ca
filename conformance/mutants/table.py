"""All mutants and all odd nodes, by name."""

from __future__ import annotations

from conformance.mutants import _access as _entrance
from conformance.mutants import (
    _bytes,
    _callers,
    _disk,
    _drafts,
    _guests,
    _images,
    _links,
    _pools,
    _prefill,
    _pressure,
    _probes,
    _replicas,
    _retention,
    _role_changes,
    _scale,
    _scoring,
    _sessions,
    _verdicts,
    _views,
    _voters,
    _weights,
    broken_audits,
    broken_bytes,
    broken_details,
    broken_followers,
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
from conformance.mutants import _draft_head as _guesses
from conformance.mutants import _peer_changes as broken_company
from conformance.mutants import _response_history as _remembering
from conformance.mutants import _spec_misreadings as broken_guesses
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
    _pools,
    _prefill,
    _pressure,
    _remembering,
    _probes,
    _replicas,
    _disk,
    _role_changes,
    _images,
    _retention,
    _callers,
    _weights,
    _links,
    _scale,
    _scoring,
    _sessions,
    _verdicts,
    _views,
    _voters,
)
MUTANTS: dict[str, Mutant] = {mutant.name: mutant for part in PARTS for mutant in part.MUTANTS}
ODD: dict[str, Odd] = {odd.name: odd for odd in ALL_ODD}
