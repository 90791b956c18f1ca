"""User options of the vLLM plugin. Loaded in every vLLM process, so this module avoids heavy imports."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields
from importlib.util import find_spec
from typing import Any

from reference_nodes.addresses import peer_address

MAX_DRAFTS = 12
"""Maximum drafts per step. At this size, an engine two steps ahead of the node can still get drafts."""
MAX_DRAFTERS = 0xFFFF
MAX_REQUESTS = 256
PER_REQUEST = "dsdp_max_drafters"
"""The key in a request's ``vllm_xargs``."""


@dataclass(frozen=True, slots=True)
class Options:
    """``speculator_options`` of the speculative config."""

    peers: tuple[str, ...] = ()
    """HOST:PORT of draft nodes, or of any cluster node that drafts."""
    discover: bool | None = None
    """Whether to discover draft nodes on the local network (needs zeroconf). None: only if ``peers`` is empty."""
    home: str | None = None
    """Directory of DSDP's identities. None: ``$DSDP_HOME``, or the user's default directory."""
    identity: str = "default"
    """Name of the identity to use, as given to ``dsdp join --name``."""
    coupled: bool = False
    """Whether to use coupled sampling, which makes the output a function of seed and prompt, or vLLM's sampler."""
    max_drafters: int = 8
    """Default maximum number of draft nodes that see a request and draft for it; 0 disables drafting."""
    requests: int = 32
    """Maximum concurrent requests with drafts; further requests get none."""
    plain_loopback: bool = False
    """Whether to run without TLS and identity, for tests on one machine."""

    @property
    def discovers(self) -> bool:
        """Whether draft nodes are discovered automatically."""
        return not self.peers if self.discover is None else self.discover


def options_of(said: Mapping[str, Any] | None, drafts: int | None) -> Options:
    """Validate and return the options. ``drafts`` is ``num_speculative_tokens``. Raises ValueError with a hint."""
    said = dict(said or {})
    if drafts is None or not 1 <= drafts <= MAX_DRAFTS:
        raise ValueError(f"num_speculative_tokens is {drafts}; with the method dsdp write 1 to {MAX_DRAFTS}, such as 6")
    known = {field.name: field for field in fields(Options)}
    if unknown := sorted(set(said) - set(known)):
        raise ValueError(f"speculator_options has no {unknown[0]!r}; the method dsdp takes {', '.join(known)}")
    if "peers" in said:
        said["peers"] = _peers(said["peers"])
    for name, kinds in {"discover": (bool, type(None)), "home": (str, type(None)), "identity": (str,)}.items():
        _check(said, name, kinds)
    for name in ("coupled", "plain_loopback"):
        _check(said, name, (bool,))
    for name, low, high in (("max_drafters", 0, MAX_DRAFTERS), ("requests", 1, MAX_REQUESTS)):
        value = said.get(name, low)
        if type(value) is not int or not low <= value <= high:
            raise ValueError(f"speculator_options.{name} is {value!r}; write a whole number from {low} to {high}")
    options = Options(**said)
    if not options.peers and not options.discovers:
        raise ValueError("speculator_options: `discover` is off, so name draft nodes in peers, as HOST:PORT")
    if options.discovers and find_spec("zeroconf") is None:
        from dsdpsystem._install import pip_command  # imported lazily: every vLLM process loads this module

        raise ValueError(
            "speculator_options: name draft nodes in peers, as HOST:PORT, or install zeroconf, with which they are "
            f"found on the local network: {pip_command('zeroconf')}"
        )
    return options


def max_drafters_of(extra: Mapping[str, Any] | None, default: int) -> int:
    """Return how many drafters a request allows. Raises ValueError if its ``vllm_xargs`` value is invalid."""
    value = (extra or {}).get(PER_REQUEST, default)
    if type(value) is not int or not 0 <= value <= MAX_DRAFTERS:
        raise ValueError(f"vllm_xargs.{PER_REQUEST} is {value!r}; write a whole number from 0 (no drafts) on")
    return value


def _check(given: Mapping[str, Any], name: str, kinds: tuple[type, ...]) -> None:
    if name in given and type(given[name]) not in kinds:
        wanted = "true or false" if bool in kinds else "a string"
        raise ValueError(f"speculator_options.{name} is {given[name]!r}; write {wanted}")


def _peers(given: Any) -> tuple[str, ...]:
    """Validate the peer addresses and return them unchanged. The node resolves host names."""
    if not isinstance(given, (list, tuple)):
        raise ValueError(f'speculator_options.peers is {given!r}; write a list, such as ["192.168.1.7:7171"]')
    for peer in given:
        if not isinstance(peer, str) or peer_address(peer) is None:
            raise ValueError(f"speculator_options.peers: {peer!r} is not an address; write HOST:PORT")
    return tuple(given)
