# Type checkers do not run the import hook in old_paths.py.
from dsdproto.roles._external_verifier import *  # noqa: F403
from dsdproto.roles._external_verifier import ExternalVerifier

EngineSeats = ExternalVerifier
