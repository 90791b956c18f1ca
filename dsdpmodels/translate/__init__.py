"""Draft through text, using a model with a different vocabulary or an external inference server.

The committed tokens are decoded, the other model continues the text, and the result is encoded for the target::

    tokens --> text --> Writer --> more text --> tokens

Drafts are only hints, so a mismatched token boundary merely wastes a draft. The wire protocol is not affected.
"""

from __future__ import annotations

from .draft import TranslatingDraft
from .local import LocalTranslatingDraft, LocalWriter
from .server import ServerError, connect

__all__ = ["LocalTranslatingDraft", "LocalWriter", "ServerError", "TranslatingDraft", "connect"]
