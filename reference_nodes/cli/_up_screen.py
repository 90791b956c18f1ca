"""What ``dsdp up`` prints of its machine: at the start, and when its part changes."""

from __future__ import annotations

import argparse

from dsdpsystem._processes import quoted
from reference_nodes.cli._computing import promise_text
from reference_nodes.cli._context import context_text
from reference_nodes.cli._reach import tell_of_vpn, unused_vpns
from reference_nodes.cli.output import say
from reference_nodes.cli.serving import json_line, json_ready
from reference_nodes.http import HttpSide
from reference_nodes.network.interfaces import is_loopback
from reference_nodes.node import Node, announced_hosts
from reference_nodes.paths import DEFAULT_NAME
from reference_nodes.plain import plain
from reference_nodes.status import role_names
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
    tell_news(part, False)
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


def tell_news(news: str | Part | tuple[bool, str], as_json: bool) -> None:
    """Print a line of text, the machine's part, or whether answers survive the loss of a machine."""
    if isinstance(news, str):
        say(plain(news))
    elif isinstance(news, tuple) and as_json:
        json_line(event="survival", safe=news[0], text=news[1])
    elif isinstance(news, tuple):
        print(plain(f"{'safe' if news[0] else 'not safe':8} {news[1]}"), flush=True)
    elif as_json:
        known = {"model": news.model, "draft_model": news.draft_model, "layers": news.layers, "why": news.why}
        json_line(event="part", roles=role_names(news.roles), **known)
    else:
        model = f": {news.model}" if news.model else ""
        drafts = f", drafts with {news.draft_model}" if news.draft_model else ""
        print(plain(f"this machine  {', '.join(role_names(news.roles)) or 'client'}{model}{drafts}"))
        print(plain(f"because       {news.why}"), flush=True)
