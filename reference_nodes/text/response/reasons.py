"""Add the diagnosis of ``dsdp status`` to a failed request, since the protocol's error has less detail."""

from __future__ import annotations

import trio

from dsdproto.registry import ErrorCode, Role
from reference_nodes.cluster.diagnosis import Diagnosis
from reference_nodes.display.names import STATUS_TIMEOUT_S, peer_status
from reference_nodes.request_error import RequestError
from reference_nodes.running import Node
from reference_nodes.sessions import SessionFailed

NO_MODEL = (ErrorCode.MODEL_UNAVAILABLE, ErrorCode.OVERLOADED, ErrorCode.VERIFIER_LOST)
"""Error codes with which a session fails when no node has the model, or some of its layers."""


async def explain(node: Node, error: Exception, model: str | None) -> None:
    """If ``model`` or all models are down, replace the error's message with the leaders' status. Keeps attributes."""
    match error:
        case SessionFailed(failure=failure) if failure.code in NO_MODEL:
            clause = f" (clause {failure.clause})" if failure.clause else ""
        case RequestError(code="model_unavailable"):
            clause = ""
        case _:
            return
    documents = []
    with trio.move_on_after(STATUS_TIMEOUT_S):
        for link in node.links_to(Role.LEADER):
            documents += [document.value] if (document := await peer_status(link)) else []
    diagnosis = Diagnosis(documents)
    if documents and (model in diagnosis.down or not diagnosis.answering):
        error.args = ("\n  ".join(diagnosis.lines()) + clause,)
