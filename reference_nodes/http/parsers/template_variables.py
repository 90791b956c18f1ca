"""Parse the variables that a request passes to the chat template. No I/O."""

from __future__ import annotations

from typing import Any

from reference_nodes.http.base.errors import invalid
from reference_nodes.http.parsers.fields import Fields, agreed, checked
from reference_nodes.http.parsers.tracking import unwrap

RESERVED_VARIABLES = {"messages": [], "tools": [], "add_generation_prompt": True}
"""Variables that have their own request fields, each with the value that asks for nothing."""
TEXT_FIELDS = ("content", "contents", "page_content", "snippet")
"""Other names for a document's ``text``."""


def read_variables(fields: Fields) -> dict[str, Any]:
    """Consume ``chat_template_kwargs`` and ``documents``. Raises :class:`ApiError`."""
    variables: dict[str, Any] = unwrap(fields.take("chat_template_kwargs", dict)) or {}
    for name, neutral in RESERVED_VARIABLES.items():
        if variables.pop(name, None) not in (None, neutral, fields.tracked.get(name)):
            raise invalid(f"chat_template_kwargs.{name}", "cannot be set here.", "unsupported_parameter")
    documents = agreed({
        "documents": unwrap(fields.raw("documents")) or None,
        "chat_template_kwargs.documents": variables.pop("documents", None) or None,
    })  # fmt: skip
    if documents:
        variables["documents"] = [_document(*each) for each in enumerate(checked(documents, list, "documents"))]
    return variables


def _document(index: int, value: object) -> dict[str, Any]:
    if isinstance(value, str):
        return {"doc_id": index + 1, "text": value}
    if not isinstance(value, dict):
        raise invalid("documents", f"must contain strings or objects, but entry {index} is neither.", "invalid_type")
    document = dict(value)
    for name in TEXT_FIELDS:
        if name in document and "text" not in document:
            document["text"] = document.pop(name)
    return document
