"""What ``dsdp up`` prints of its machine: at the start, and when its part changes."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from dsdpsystem._processes import quoted
from reference_nodes.cli._computing import promise_text
from reference_nodes.cli._context import context_text
from reference_nodes.cli._reach import tell_of_vpn, unused_vpns
from reference_nodes.cli.output import say
from reference_nodes.cli.serving import json_line, json_ready
from reference_nodes.paths import DEFAULT_NAME
from reference_nodes.plain import plain

if TYPE_CHECKING:
    from reference_nodes.http import HttpSide
    from reference_nodes.node import Node
    from reference_nodes.up.admission import Place
    from reference_nodes.up.advice import Advice
    from reference_nodes.up.part import Part


def tell_ready(
    node: Node,
    side: HttpSide | None,
    part: Part,
    place: Place,
    args: argparse.Namespace,
    advice: Advice | None,
    rows: dict[str, str],
    last_rows: dict[str, str],
) -> None:
    from reference_nodes.network.interfaces import is_loopback
    from reference_nodes.node import announced_hosts
    from reference_nodes.status import role_names

    names = role_names(part.roles)
    page = side and (side.address if args.unattended else side.page)
    where = announced_hosts(node.config)
    better = advice and advice.better
    named = "" if args.name == DEFAULT_NAME else f" --name {args.name}"
    command = f"dsdp up{named} --model {better.name}" if better else None
    if promise := promise_text(node):
        rows = rows | {"promise": promise}
    if args.json:
        more = {} if side is None else {"page": page}
        more |= {} if advice is None else {"expect": advice.expect, "better": command}
        json_ready(
            node,
            side,
            cluster=node.hello.cluster.hex(),
            roles=names,
            model=part.model,
            draft_model=part.draft_model,
            why=part.why,
            advertised=list(node.config.advertised),
            kept=args.kept,
            **more,
            **rows,
            **last_rows,
        )
        return
    tell_part(part, False)
    for name, text in rows.items():
        print(f"{name.replace('gpu', 'GPU'):14}{text}")
    if context := context_text(node):
        print(f"context       {context}")
    if advice is not None:
        print(f"good for      {advice.expect}")
    if better:
        print(f"better here   {command}   ({better.text()})")
    print(f"listens       {', '.join(where)}, port {node.port} for nodes", end="")
    if place.cluster and node.config.advertised:
        print(f" and newcomers\nreached at    {', '.join(node.config.advertised)}")
    elif place.cluster and not args.unattended and node.port:
        print(f", {node.port + 1} and {node.port + 2} for newcomers")
    else:
        print()
    if side is not None:
        print(f"page          {page}\nAPI           {side.api}")
    for name, text in last_rows.items():
        print(f"{name:14}{text}")
    if all(map(is_loopback, where)):
        say("note: no interface here leads to other machines: only this one can reach the node")
    for vpn, used in unused_vpns(where) if place.cluster and not args.interface else ():
        tell_of_vpn(vpn, f"dsdp up{named}" + "".join(f" --interface {quoted(item.name)}" for item in (vpn, *used)))
    if place.cluster is None or args.unattended:
        print("Ctrl-C leaves; `dsdp up` comes back.", flush=True)


def tell_part(part: Part, as_json: bool) -> None:
    from reference_nodes.status import role_names

    names = role_names(part.roles)
    if as_json:
        known = {"model": part.model, "draft_model": part.draft_model, "layers": part.layers, "why": part.why}
        return json_line(event="part", roles=names, **known)
    model = f": {part.model}" if part.model else ""
    drafts = f", drafts with {part.draft_model}" if part.draft_model else ""
    print(plain(f"this machine  {', '.join(names) or 'client'}{model}{drafts}"))
    print(plain(f"because       {part.why}"), flush=True)


def tell_survival(safe: bool, text: str, as_json: bool) -> None:
    if as_json:
        return json_line(event="survival", safe=safe, text=text)
    print(plain(f"{'safe' if safe else 'not safe':8} {text}"), flush=True)
