"""What a machine of ``dsdp up`` says of its part and of its cluster: in its status document, and so to people."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from dsdproto.identity import node_id_text, parse_node_id
from dsdproto.registry import Role
from dsdproto.roles.stage import said
from reference_nodes._display.names import machine_name
from reference_nodes.healing import Reason, answers, copies, plan, survival
from reference_nodes.up._facts import ALL
from reference_nodes.up._site import Site

VOTERS = 3


def document(site: Site) -> dict[str, Any]:
    """The section ``up`` of the status document; docs/up.md has its fields."""
    everybody, offered = site.everybody(), site.offers()
    wrong = trouble(site)
    shelved = {name for _, facts in everybody for name in facts.shelf}
    loadable = sorted(shelved - offered.keys() - ({site.model} if wrong else set()))
    refused = {name: why for _, facts in everybody for name, why in facts.refused.items()}
    safe, text = outlives(site)
    return {
        "model": site.model,
        "why": site.part.why,
        "doing": site.doing,
        "trouble": wrong,
        "survival": {"safe": safe, "text": text},
        "served": list(offered),
        "loadable": loadable,
        "loading": sorted({facts.loading for _, facts in everybody if facts.loading}),
        "refused": {name: why for name, why in refused.items() if name not in loadable and name not in offered},
        "elsewhere": [{"node": name, "machine": _named(site, name), "api": facts.api} for name, facts in everybody[1:]],
        "facts": asdict(everybody[0][1]),
    }


def trouble(site: Site) -> str | None:
    """Why the model will not answer unless somebody does something."""
    machines, layers = site.machines()
    if site.model is None or any(each.room is None for each in machines):
        return None
    if copies([share.layers for share in plan(machines, layers).values()], layers):
        return None
    reasons = [facts.refused[site.model] for _, facts in site.everybody() if site.model in facts.refused]
    if reasons:
        return f"{site.model} could not be loaded: {reasons[0]}"
    return (
        f"the machines that are here cannot hold {site.model} between them. Add a machine, or choose a smaller model "
        "with `dsdp up --model`"
    )


def outlives(site: Site) -> tuple[bool, str]:
    """Whether an answer of the `quorum` profile survives any one machine, and a sentence on it."""
    machines, layers = site.machines()
    hellos = [site.node.hello, *(peer.hello for peer in site.hearing.peers)]
    voters = [hello for hello in hellos if Role.VOTER in hello.roles]
    leaders = [node_id_text(hello.node_id) for hello in voters if Role.LEADER in hello.roles]
    if site.model not in site.offers() or not answers(machines, layers):
        return False, f"{site.model or 'The model'} does not answer now."
    if len(voters) < VOTERS:
        return False, f"For an answer to survive a machine it takes three machines; this cluster has {len(voters)}."
    needed = survival(machines, layers) or (leaders if len(leaders) == 1 else [])
    if not needed:
        return True, f"With `--commit quorum`, an answer survives any one of the {len(voters)} machines."
    lost = f"An answer is lost if {' or '.join(_named(site, name) for name in needed)} dies"
    if copies([share.layers for share in plan(machines, layers).values()], layers) < 2:
        return False, f"{lost}: no other machine can compute the model."
    if not survival(machines, layers):
        return False, f"{lost}: no other machine has the leader role."
    return False, f"{lost}, until another machine has loaded the model."


def why(site: Site) -> str:
    """For people: why this machine has the part that it has now."""
    share = plan(*site.machines()).get(site.me)
    if site.terms.roles is not None or (share is None and site.holds is not None):
        return site.part.why
    if share is None or site.holds is None:
        return "other machines compute the model"
    what = site.model if site.holds == ALL else f"{said(*site.holds)} of {site.model}"
    return {
        Reason.OWN: "the first machine does everything" if site.terms.first else f"it is here for {what}",
        Reason.FASTER: f"a token takes {1000 * (site.speed.seconds or 0):.0f} ms here, less than on any other machine",
        Reason.IDLE: "it has no drafts to give, so it shares the load",
        Reason.STANDS_IN: f"the cluster lacked {what}",
        Reason.STANDS_BY: "answers go on here if the other machine with the model dies",
    }[share.reason]


def _named(site: Site, node: str) -> str:
    return machine_name(site.node, parse_node_id(node))
