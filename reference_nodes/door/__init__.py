"""Run the reference nodes for the conformance suite, through its exec adapter ("door") or as a standalone node."""

from reference_nodes.door.verbs import LINE, PATIENCE, REDIAL, TARGET, Door, Running, contract_of, main, serve

__all__ = ["LINE", "PATIENCE", "REDIAL", "TARGET", "Door", "Running", "contract_of", "main", "serve"]
