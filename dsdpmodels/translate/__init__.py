"""Drafts for a target from a model that speaks otherwise: another vocabulary, or a server that runs already.

The committed tokens become text, the other model goes on writing, and what it wrote becomes tokens of the target::

    tokens --> text --> Writer --> more text --> tokens

Drafts are hints, so a seam that does not fit costs a draft and nothing else. The wire knows nothing of it.
"""

from __future__ import annotations

from .draft import TranslatingDraft
from .local import LocalTranslatingDraft, LocalWriter
from .server import ServerError, connect

__all__ = ["LocalTranslatingDraft", "LocalWriter", "ServerError", "TranslatingDraft", "connect"]
