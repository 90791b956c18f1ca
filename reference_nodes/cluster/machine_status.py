"""The serving machines that a set of status documents describes. No I/O."""

from __future__ import annotations

from dataclasses import dataclass, field

from reference_nodes.cluster.status_view import StatusView, is_engine_entry, names_in, short

EMPTY_VIEW = StatusView(None)


@dataclass(slots=True)
class MachineStatus:
    """A serving node that was either queried or is linked to a queried node."""

    node: str
    name: str
    roles: set[str]
    targets: list[str]
    document: StatusView = EMPTY_VIEW
    """Its status document; empty if it was not queried."""
    linked: set[str] = field(default_factory=set)

    @property
    def runnable_targets(self) -> list[str]:
        """Return the target models that this machine can run now, omitting a split model with missing layers."""
        group = self.document["group"]  # the pipeline of a split model; "whole" if no layers are missing
        return [name for name in self.targets if name != group["model"].text or group["whole"]]


def machines_in(documents: list[StatusView]) -> list[MachineStatus]:
    """Return the queried nodes, and the serving ones that they are linked to."""
    names = names_in(*documents)
    found: dict[str, MachineStatus] = {}

    def note(entry: StatusView, targets: list[str]) -> MachineStatus:
        node = entry["node"].text
        if is_engine_entry(entry):
            return found.setdefault(node, MachineStatus(node, names.get(node, short(node)), {"engine"}, []))
        roles = {role.text for role in entry["roles"]}
        return found.setdefault(node, MachineStatus(node, names.get(node, short(node)), roles, targets))

    for document in documents:
        note(document, offered_models(document, "verifier")).document = document
    for document in documents:
        machine = found[document["node"].text]
        for link in document["links"]:
            if link["node"].text and any(role.text != "client" for role in link["roles"]):
                other = note(link, [name.text for name in link["targets"]])
                machine.linked.add(other.node)
                other.linked.add(machine.node)
    return list(found.values())


def offered_models(document: StatusView, role: str) -> list[str]:
    """Return the names of the models that a node offers in a role."""
    return [offer["name"].text for offer in document["models"] if offer["role"].text == role]
