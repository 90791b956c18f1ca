"""The example's `compute` functions for model state transfer between verifiers (SPEC.md, 14.4 to 14.6)."""

from __future__ import annotations

from hashlib import sha256
from typing import Any

from conformance.examples.python.answers import from_json
from dsdproto.registry import STATE_BLOCK
from dsdproto.state._receiver import FetchState
from dsdproto.state.names import KvFormat as StateFormat
from dsdproto.state.names import block_names
from dsdproto.testmodel import CONTEXT_START, advance, state_row
from dsdproto.wire.messages import Held, Part

Input = dict[str, Any]


def state_names(given: Input) -> dict[str, Any]:
    """Return the hash-chained names of the KV cache blocks for a token sequence (clause ST-14)."""
    state_format = StateFormat(bytes.fromhex(given["profile"]), given["layout"], 0)
    return {"names": [name.hex() for name in block_names(state_format, bytes.fromhex(given["scope"]), given["tokens"])]}


def tm1_state(given: Input) -> dict[str, Any]:
    """Return the digest of each full block of the state that the test model TM-1 keeps for these tokens."""
    context, rows = CONTEXT_START, []
    for token in given["tokens"]:
        context = advance(context, token)
        rows.append(state_row(context))
    ends = range(STATE_BLOCK, len(rows) + 1, STATE_BLOCK)
    return {"digests": [sha256(b"".join(rows[end - STATE_BLOCK : end])).hexdigest() for end in ends]}


def replay_download(given: Input) -> dict[str, Any]:
    """Replay a download (`FetchState`) of HELD, GRANT and PART messages. Return the blocks that each PART completes."""
    names = tuple(bytes([number]) * 32 for number in range(given["names"]))
    download = FetchState(names, tuple(range(1, len(names) + 1)), given["size"], int(given["until"]))
    results = []
    for step in given["steps"]:
        if "held" in step:
            download.held(from_json(Held, step["held"]))
        elif "grant" in step:
            download.until = int(step["grant"]["until"])
        else:
            results.append([number for number, _ in download.part(from_json(Part, step["part"]))])
    return {"results": results}


FUNCTIONS = {"state_names": state_names, "tm1_state": tm1_state, "taker": replay_download}
