"""The start of ``dsdp up``: a place in a cluster, a first part, and the node that plays it."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING

import trio

from dsdproto.identity import JoinToken
from dsdproto.registry import Role
from reference_nodes.cli._computing import engine_rows, promise_text
from reference_nodes.cli._context import context_text
from reference_nodes.cli._up_tokens import await_newcomers
from reference_nodes.cli.options import (
    UsageError,
    compute_of,
    home_of,
)
from reference_nodes.cli.output import say, say_in_silence
from reference_nodes.cli.runner import run_trio
from reference_nodes.cli.serving import json_ready, serve
from reference_nodes.paths import DEFAULT_NAME

if TYPE_CHECKING:
    from reference_nodes.http import HttpOptions, HttpSide
    from reference_nodes.node import Node, NodeConfig
    from reference_nodes.up.admission import Place
    from reference_nodes.up.advice import Advice
    from reference_nodes.up.found import Found
    from reference_nodes.up.memory import Memory
    from reference_nodes.up.part import Part

MODEL = "smollm2"
MODELLED = {Role.VERIFIER, Role.DRAFTER}
"""Roles that compute with a model."""


def start(args: argparse.Namespace, http: HttpOptions | None, took: Callable[[], None]) -> int:
    """Serve until somebody ends it; returns the exit code. `took` is called once the options have proved good."""
    _prepare(args)
    return run_trio(_up, args, http, took)


def _prepare(args: argparse.Namespace) -> None:
    """Find, weigh and fetch what is known to be needed: before a cluster is begun, or a token spent.

    A machine that joins learns from the cluster what the rest is.
    """
    from reference_nodes.cli.fetching import ensure_models
    from reference_nodes.paths import cluster_dir, node_dir
    from reference_nodes.up.layers import whole_or_first
    from reference_nodes.up.memory import recall
    from reference_nodes.up.part import FOUNDER

    if args.token is not None:
        JoinToken.parse(args.token)
    home, compute = home_of(args), compute_of(args)
    before = recall(node_dir(home, args.name)).part
    if before is not None and args.token is None and not (args.roles or args.model or args.draft_model):
        return ensure_models(before.roles, before.model, before.draft_model, compute, layers=before.layers)
    for package in ("tokenizers", "llvmlite") if args.roles is None or MODELLED & set(args.roles) else ():
        import_module(package)
    known, begun = node_dir(home, args.name).exists(), cluster_dir(home).exists()
    guest = args.token is not None or (known and not begun)
    roles = args.roles or ((Role.DRAFTER,) if guest else FOUNDER)
    model = args.model or (MODEL if Role.VERIFIER in roles and not guest else None)
    if model is None and Role.DRAFTER in roles and not (guest or begun):
        raise UsageError(
            "there is no cluster to draft for yet: begin one with `dsdp up` on the machine that has the model, and "
            f"type here what it prints, with --roles {','.join(role.name.lower() for role in roles)}"
        )
    # What does not fit here may lie on several machines: then this is the first of them.
    layers = None
    if args.roles is None and not guest and model is not None:
        layers = whole_or_first(model, compute)[1]
    ensure_models(roles, model, args.draft_model, compute, layers=layers)


async def _up(args: argparse.Namespace, http: HttpOptions | None, took: Callable[[], None]) -> int:
    from reference_nodes.runtime.patience import still
    from reference_nodes.up.admission import enter
    from reference_nodes.up.advice import advise

    place = await enter(home_of(args), args.name, args.token)
    for note in place.notes:
        say(note)
    if place.how != "known":
        say(f"{place.how} cluster {place.identity.cluster_id.hex()[:8]}")
    running, page = False, None

    def ready(node: Node, side: HttpSide | None) -> None:
        nonlocal running, page
        running, page = True, None if side is None else side.page
        took()
        _tell_ready(node, side, part, place, args, advice, rows)

    async def beside(node: Node) -> None:
        await _beside(place, args, node, page)

    try:
        with still("finding out what this machine is good for", say_in_silence):
            config, part = await _config(args, place, http)
            whole = part.model if config.target and part.layers is None else None
            advice = await trio.to_thread.run_sync(advise, whole) if whole else None
            computed = config.target or config.draft, config.compute, part.layers is not None
            rows = await trio.to_thread.run_sync(engine_rows, *computed, abandon_on_cancel=True)
        return await serve(config, http, ready, command="up", as_json=args.json, clients=args.json, beside=beside)
    except Exception:
        if place.how == "joined" and not running:
            say("this machine has joined: when that is mended, `dsdp up` goes on without a token")
        raise


async def _config(args: argparse.Namespace, place: Place, http: HttpOptions | None) -> tuple[NodeConfig, Part]:
    from dsdproto.roles.leader import LeaderConfig
    from reference_nodes.cli.network import multicast_fault, serving_places
    from reference_nodes.node import NodeConfig
    from reference_nodes.up.memory import Memory, keep, recall

    args.host = None
    hosts, interfaces = serving_places(args)
    fault = "" if args.no_mdns else await multicast_fault(interfaces)
    if fault:
        say(f"note: {fault} Other nodes reach this one with --peer.")
    places = None if args.no_mdns or fault else interfaces
    before = recall(place.identity.directory)
    peers = tuple(dict.fromkeys((*args.peer, *place.peers, *before.peers)))
    reached = tuple(dict.fromkeys((*place.peers, *before.peers)))
    keep(place.identity.directory, replace(before, peers=reached))  # whatever comes, the next start finds the cluster
    part, found = await _part(args, place, before, peers, places)
    keep(place.identity.directory, Memory(part, reached, found))
    if args.audit and Role.LEADER not in part.roles:
        say("note: --audit does nothing here, since this machine leads no answers: it goes with the machine that does")
    config = NodeConfig(
        roles=part.roles if http is None else (Role.CLIENT, *part.roles),
        identity=place.identity,
        name=args.name,
        target=part.model if {Role.VERIFIER, Role.STAGE} & set(part.roles) else None,
        layers=part.layers,
        draft=part.draft_model,
        draft_for=part.model,
        compute=compute_of(args),
        host=hosts[0] if hosts else None,
        hosts=hosts[1:],
        follow=tuple(args.interface),
        port=args.port,
        peers=peers,
        interfaces=places,
        leader=LeaderConfig(audit=args.audit),
    )
    return config, part


async def _part(
    args: argparse.Namespace, place: Place, before: Memory, peers: tuple[str, ...], places: tuple[str, ...] | None
) -> tuple[Part, Found | None]:
    """What this machine is to do: as asked, as before, all of it on the first machine, or what a trial shows; and the
    draft models that it may go on with.
    """
    from dsdpmodels.own.portion import left_beside
    from reference_nodes.cli.fetching import ensure_layers, ensure_model
    from reference_nodes.cli.status_command import nodes_found
    from reference_nodes.up.layers import missing_part, spare_part, told, whole_or_first
    from reference_nodes.up.part import FOUNDER, Part, chosen
    from reference_nodes.up.trying import drafts_for, explore, first_draft

    have = partial(ensure_model, compute=compute_of(args))
    if before.part is not None and args.token is None and not (args.roles or args.model or args.draft_model):
        if before.part.model is not None and {Role.VERIFIER, Role.STAGE} & set(before.part.roles):
            some = partial(ensure_layers, layers=before.part.layers, compute=compute_of(args))
            get = have if before.part.layers is None else some
            await trio.to_thread.run_sync(get, before.part.model, abandon_on_cancel=True)
        if before.part.draft_model is not None:
            await trio.to_thread.run_sync(have, before.part.draft_model, abandon_on_cancel=True)
        return before.part, before.found
    wanted, model = args.roles or FOUNDER, args.model or MODEL
    here = place.identity, peers, places, args.model, args.draft_model, compute_of(args)
    if args.roles is None and place.cluster is None:
        nodes = await nodes_found(argparse.Namespace(**{**vars(args), "peer": list(peers)}), place.identity)
        missing = partial(missing_part, nodes, args.model, compute_of(args), say)
        if (stage := await trio.to_thread.run_sync(missing, abandon_on_cancel=True)) is not None:
            return stage, None
        part, found = await explore(*here)
        spare = partial(spare_part, part, nodes, args.model, compute_of(args), say)
        part = await trio.to_thread.run_sync(spare, abandon_on_cancel=True)
        if Role.VERIFIER in part.roles and part.model is not None:
            await trio.to_thread.run_sync(have, part.model, abandon_on_cancel=True)
        return part, found
    if Role.DRAFTER in wanted and not {Role.VERIFIER, Role.LEADER} & set(wanted):
        model, draft, found = await drafts_for(*here)
        return chosen(wanted, model, draft), found
    layers = None
    if args.roles is None:
        files, layers = await trio.to_thread.run_sync(whole_or_first, model, compute_of(args), abandon_on_cancel=True)
    elif Role.VERIFIER in wanted:
        await trio.to_thread.run_sync(have, model, abandon_on_cancel=True)
    draft, found = args.draft_model, None
    if Role.DRAFTER in wanted and draft is None:
        room = None if layers is None else left_beside()
        first = partial(first_draft, model, room, compute_of(args))
        draft, found = await trio.to_thread.run_sync(first, abandon_on_cancel=True)
    if args.roles is not None:
        return chosen(wanted, model, draft), found
    if layers is None:
        return Part(FOUNDER, model, draft, "the first machine does everything"), found
    why = f"there is room for {told(layers, files)}, which answers as soon as other machines have the rest"
    return Part(FOUNDER, model, draft, why, layers), found


def _tell_ready(
    node: Node,
    side: HttpSide | None,
    part: Part,
    place: Place,
    args: argparse.Namespace,
    advice: Advice | None,
    rows: dict[str, str],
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
            kept=args.kept,
            **more,
            **rows,
        )
        return
    model = f" {part.model}" if part.model else ""
    drafts = f", drafts with {part.draft_model}" if part.draft_model else ""
    print(f"this machine  {', '.join(names)}:{model}{drafts}")
    print(f"because       {part.why}")
    for name, text in rows.items():
        print(f"{name.replace('gpu', 'GPU'):14}{text}")
    if context := context_text(node):
        print(f"context       {context}")
    if advice is not None:
        print(f"good for      {advice.expect}")
    if better:
        print(f"better here   {command}   ({better.text()})")
    print(f"listens       {', '.join(where)}, port {node.port} for nodes", end="")
    print(
        f", {node.port + 1} and {node.port + 2} for newcomers"
        if place.cluster and not args.unattended and node.port
        else ""
    )
    if side is not None:
        print(f"page          {page}\nAPI           {side.api}")
    if all(map(is_loopback, where)):
        say("note: no interface here leads to other machines: only this one can reach the node")
    if place.cluster is None or args.unattended:
        print("Ctrl-C leaves; `dsdp up` comes back.", flush=True)


async def _beside(place: Place, args: argparse.Namespace, node: Node, page: str | None) -> None:
    """What goes on while the node serves."""
    from reference_nodes.up._meeting import keep_in_touch
    from reference_nodes.up.memory import keep_to, recall
    from reference_nodes.up.watching import keep_looking

    memory = recall(place.identity.directory)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(keep_in_touch, node, place.identity.directory, args.peer, args.interface)
        if place.cluster is not None and not args.unattended:
            nursery.start_soon(await_newcomers, place, args, node, page)
        if memory.found is not None and memory.part is not None and memory.part.draft_model is not None:
            kept = partial(keep_to, place.identity.directory)
            drafts = memory.part.draft_model
            nursery.start_soon(keep_looking, node, memory.found, drafts, compute_of(args), say, kept)
