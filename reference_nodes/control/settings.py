"""The operator's settings for ``dsdp up``."""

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
    """None means that roles are assigned automatically"""
    read_prompts: bool = False
    """``--assist-prefill``: whether to load some layers to help other machines prefill long prompts"""
    compute: Compute = field(default_factory=Compute)
    typed: frozenset[str] = frozenset()
    """names of the options that were on the command line"""
    joining: bool = False
    """whether the machine is joining a cluster that it was not a member of"""
    first: bool = False
    """whether this is the node that created the cluster. It has the certificate authority, and names the first model"""
    primary: bool = True
    """whether this is the machine's main node, rather than an additional one started with ``--name``"""
    limited: bool = False
    """whether its certificate limits its roles"""
    new_options: bool = False
    """whether the command line changes a saved option other than the model"""
    recovering: bool = False
    """whether the saved state is damaged or the node has crashed; no option counts as new then"""
    host: bytes | None = None
    """16 bytes that identify the machine, if known"""
    share_weights: str = "auto"
    """auto, on or off; see :mod:`reference_nodes.control.sharing`"""
    pool: str = "auto"
    """auto, always or never"""
    has_pool_engine: bool = False
    """whether llama.cpp is installed, and ``compute`` allows it"""

    @property
    def can_pool(self) -> bool:
        """Whether this machine may join a pool. One with limited roles cannot be given layers (clause PL-3)."""
        return self.has_pool_engine and self.pool != "never" and not self.limited

    def saved_form(self) -> dict[str, str | None]:
        """Return the options in the form that ``up.json`` stores."""
        return {
            "model": self.model,
            "draft_model": self.draft_model,
            "roles": ",".join(role.name.lower() for role in sorted(self.roles)) if self.roles else None,
            "read_prompts": "yes" if self.read_prompts else None,
            "pool": None if self.pool == "auto" else self.pool,
        }
