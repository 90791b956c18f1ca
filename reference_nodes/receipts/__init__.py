"""Receipts: signed responses that anyone can verify. Covers the file format, signature checks and replay.

May import ``runtime``, ``sessions``, ``trust`` and what those import.
"""

from reference_nodes.receipts.document import BadReceipt, NoReceipt, Receipt, receipt_of
from reference_nodes.receipts.replay import CannotCheck, Difference, check_profile, forced_tokens, replay
from reference_nodes.receipts.signatures import Signer, check_signatures

__all__ = [
    "BadReceipt",
    "CannotCheck",
    "Difference",
    "NoReceipt",
    "Receipt",
    "Signer",
    "check_profile",
    "check_signatures",
    "forced_tokens",
    "receipt_of",
    "replay",
]
