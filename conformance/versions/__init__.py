"""Versions of the specification: those that are frozen, with their clauses and registries, and what differs in two.

"The meaning of an assigned code point MUST NOT change" (R-3): a test holds each frozen version against the present one.
``python -m conformance.versions draft-5`` freezes that.
"""

from conformance.versions.asked import said
from conformance.versions.changes import Changes, changes, text
from conformance.versions.frozen import NOW, Version, VersionError, load, names

__all__ = ["NOW", "Changes", "Version", "VersionError", "changes", "load", "names", "said", "text"]
