"""What the operator asked of ``dsdp up``."""

from __future__ import annotations

from dataclasses import dataclass, field

from dsdpmodels.compute import Compute
from dsdproto.registry import Role

DEFAULT_MODEL = "smollm2"


@dataclass(frozen=True, slots=True)
class UpSettings:
    """The options that decide a machine's roles. Paths are absolute."""

    model: str | None = None
    draft_model: str | None = None
    roles: tuple[Role, ...] | None = None
    """None: they follow from what the cluster needs"""
    read_prompts: bool = False
    compute: Compute = field(default_factory=Compute)
    typed: frozenset[str] = frozenset()
    """names of the options that were on the command line"""
    joining: bool = False
    """a token was given"""
    first: bool = False
    """this machine has the cluster's certificate authority"""
    primary: bool = True
    """this is the machine's main node, and not a further one with ``--name``"""
    limited: bool = False
    """its certificate limits its roles"""

    def saved_form(self) -> dict[str, str | None]:
        """Return the options as ``up.json`` keeps them."""
        return {
            "model": self.model,
            "draft_model": self.draft_model,
            "roles": ",".join(role.name.lower() for role in sorted(self.roles)) if self.roles else None,
            "read_prompts": "yes" if self.read_prompts else None,
        }
