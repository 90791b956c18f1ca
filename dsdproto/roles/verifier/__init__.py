"""The verifier: batches many sessions on one target model (SPEC.md, section "Verify plane").

``machine`` dispatches events to the other modules. Those in the first group consist of functions over a verifier's
``state``. They append effects to ``verifier.out``, in order, instead of returning them. Those in the second group do
not depend on the verifier, and can be read on their own.

=================== ===============================================================================================
``state``           the verifier's mutable state; ``config`` holds its settings
``requests``        handling ASSIGN, VERIFY and FOLLOW from leaders
``jobs``            scheduling and submitting the model's next job
``results``         handling a finished job and sending verdicts
``leaving``         removing sessions
------------------- -----------------------------------------------------------------------------------------------
``session``         the state of each session
``checks``          validating requests from leaders
``_task_selection`` choosing the model's next task, without side effects
``_prefill_tail``   extra tokens to include in the last prefill chunk
``_admission``      the admission queue for sessions that wait for KV cache capacity
``_prefix_cache``   prefixes in memory, on disk and at other verifiers
``followers``       sessions for which this verifier is a hot standby
``grammars``        compiling a session's grammar
``capacity``        reporting the load to leaders
=================== ===============================================================================================
"""

from dsdproto.roles.verifier._prefix_cache.tiers import FORGET
from dsdproto.roles.verifier.config import VerifierConfig, VerifierCounters
from dsdproto.roles.verifier.machine import Verifier
from dsdproto.roles.verifier.state import BEGIN

__all__ = ["BEGIN", "FORGET", "Verifier", "VerifierConfig", "VerifierCounters"]
