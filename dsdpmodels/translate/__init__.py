"""Draft with a model that has a different vocabulary, or with an external inference server.

A local model's candidates are mapped to target tokens and keep their probabilities (`_mapped`)::

    target tokens --> _context, _markup --> draft model --> _search --> logits of target tokens

A server with the target's vocabulary takes token ids and returns log-probabilities (`_server_draft`).
For other servers, the committed tokens are decoded, and the continuation is encoded for the target::

    tokens --> text --> Writer --> more text --> tokens

Drafts are only hints, so a mismatched token boundary merely wastes a draft. The wire protocol is not affected.
"""

from __future__ import annotations

from dsdpmodels.translate._discovery import ServerError
from dsdpmodels.translate.server import connect

from .draft import TranslatingDraft
from .local import LocalTranslatingDraft, LocalWriter

__all__ = ["LocalTranslatingDraft", "LocalWriter", "ServerError", "TranslatingDraft", "connect"]
