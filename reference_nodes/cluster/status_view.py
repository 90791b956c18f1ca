"""The only parser of other nodes' status documents, which may be of any version and hold anything (clause C-12).

Pass each received document through :func:`attributed`, and display only the fields that :func:`trusted_fields` returns.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Any

from dsdproto._private_models import is_private_name
from dsdproto.identity import SHORT_CHARACTERS, node_id_text
from dsdproto.registry import Role
from reference_nodes.local.terminal_output import plain
from reference_nodes.paths import DEFAULT_NAME

MAX_NUMBER = 1 << 63
"""Upper bound on accepted numbers. No counter gets this large, and sums of smaller numbers still fit a float."""
MAX_TEXT_CHARS = 2000
UNPRINTABLE = re.compile("[\ud800-\udfff\u202a-\u202e\u2066-\u2069]")
"""Lone surrogates, which JSON allows but no stream can encode, and bidirectional text overrides."""
OWN_FIELDS = ("node", "asked_at", "certified_roles", "notices", "host")
ROLE_FIELDS = {
    "leader": ("leader", "links", "departed", "members"),
    "verifier": ("verifier", "group"),
    "stage": ("stage",),
}
"""Fields that are trusted from a role-restricted node, by certified role, in addition to :data:`OWN_FIELDS`."""


@dataclass(frozen=True, slots=True)
class StatusView:
    """A tolerant view of a JSON value. A missing value, or one of an unexpected type, reads as empty."""

    value: object

    def __getitem__(self, key: str) -> StatusView:
        return StatusView(self.value.get(key) if isinstance(self.value, dict) else None)

    def __iter__(self) -> Iterator[StatusView]:
        return map(StatusView, self.value if isinstance(self.value, list | tuple) else ())

    def __bool__(self) -> bool:
        return bool(self.value)

    def items(self) -> list[tuple[str, StatusView]]:
        return [(key, StatusView(value)) for key, value in self.value.items()] if isinstance(self.value, dict) else []

    @property
    def string(self) -> str:
        """The text as it was sent, for comparing names. It is not safe to print."""
        return self.value if isinstance(self.value, str) else ""

    @property
    def text(self) -> str:
        """One line that is safe to print."""
        if not isinstance(self.value, str):
            return ""
        return " ".join(UNPRINTABLE.sub("\ufffd", plain(self.value[:MAX_TEXT_CHARS])).split())

    @property
    def number(self) -> float:
        """The value if it is a finite, non-negative number; otherwise 0."""
        return self.value if isinstance(self.value, int | float) and 0 <= self.value < MAX_NUMBER else 0


def attributed(document: object, sender: bytes, certified: Collection[Role] | None) -> dict[str, Any]:
    """Return a peer's document with its certified identity and roles, and without fields that only the receiver sets.

    :param sender: the peer's authenticated node ID, which replaces the one that it claims.
    :param certified: the roles that its certificate allows; None allows all.
    """
    found = {key: field.value for key, field in StatusView(document).items() if key not in ("asked_at", "error")}
    if "node" in found:
        found["node"] = node_id_text(sender)
    return found | {"certified_roles": None if certified is None else [role.name.lower() for role in sorted(certified)]}


def is_limited(document: StatusView) -> bool:
    """Return whether the sender's certificate limits its roles."""
    return document["certified_roles"].value is not None


def is_engine_entry(entry: StatusView) -> bool:
    """Return whether a status document, or one of its links, describes the node of an inference engine."""
    return any(is_private_name(model.text or model["name"].text) for model in entry["models"])


def knows_cluster(document: StatusView) -> bool:
    """Return whether the sender is trusted to report the cluster's other machines."""
    return not is_limited(document) or any(role.text == "leader" for role in document["certified_roles"])


def trusted_fields(document: StatusView) -> StatusView:
    """Return the fields that the sender may assert. A role-restricted node reports only on its own roles."""
    if not is_limited(document):
        return document
    roles = {role.text for role in document["certified_roles"]}
    keys = [*OWN_FIELDS, *(key for role in roles for key in ROLE_FIELDS.get(role, ()))]
    name = document["machine_name"].text
    return StatusView({
        **{key: document[key].value for key in keys},
        "machine_name": re.sub(r"[^A-Za-z0-9._-]+", "-", name).strip("-")[:48],  # Keeps a name from faking a message.
        "roles": [role.text for role in document["roles"] if role.text in roles],
        "models": [offer.value for offer in document["models"] if offer["role"].text in roles],
        "dialing": None if document["links"] else document["dialing"].value,
        "up": {"doing": document["up"]["doing"].value} if roles & {"verifier", "stage"} else None,
    })  # fmt: skip


def short(node: str) -> str:
    """Return the short form of a node ID."""
    return node.replace("-", "")[:SHORT_CHARACTERS]


def names_in(*documents: StatusView) -> dict[str, str]:
    """Return machine names by node ID. A node's own report takes precedence over what other nodes call it.

    If two machines share a name, the short node ID follows in parentheses.
    """
    lists = [(*each["leader"]["totals"]["drafters"], *each["departed"], *each["links"]) for each in documents]
    entries = [entry for each in lists for entry in each]
    found = [(entry["node"].text, entry["machine"].text) for entry in entries]
    found += [(each["node"].text, each["machine_name"].text) for each in documents]
    names = {node: name for node, name in found if node and name not in ("", DEFAULT_NAME)}
    called = list(names.values())
    return {node: f"{name} ({short(node)})" if called.count(name) > 1 else name for node, name in names.items()}
