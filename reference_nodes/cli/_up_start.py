"""The start of ``dsdp up``: a place in a cluster, a first part, and the node that plays it."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from dsdpmodels.base import BackendError, ModelError
from dsdproto.identity import JoinToken
from dsdproto.registry import Role
from reference_nodes.cli._computing import engine_rows
from reference_nodes.cli._reach import advertised
from reference_nodes.cli._up_before import as_before, memory_of, names_another_model, without_share
from reference_nodes.cli._up_phone import Phones
from reference_nodes.cli._up_screen import tell_part, tell_ready, tell_survival
from reference_nodes.cli._up_tokens import await_newcomers, suggest_backup
from reference_nodes.cli.options import (
    UsageError,
    compute_of,
    home_of,
)
from reference_nodes.cli.output import say, say_in_silence
from reference_nodes.cli.runner import run_trio
from reference_nodes.cli.serving import serve
from reference_nodes.plain import plain

if TYPE_CHECKING:
    from reference_nodes.http import HttpOptions, HttpSide
    from reference_nodes.node import Node, NodeConfig
    from reference_nodes.trust import NodeIdentity
    from reference_nodes.up.admission import Place
    from reference_nodes.up.found import Found
    from reference_nodes.up.memory import Memory
    from reference_nodes.up.part import Part

MODEL = "smollm2"
MODELLED = {Role.VERIFIER, Role.DRAFTER}
"""Roles that compute with a model."""


def start(args: argparse.Namespace, http: HttpOptions | None, took: Callable[[], None]) -> int:
    """Serve until somebody ends it; returns the exit code. `took` is called once the options have proved good."""
    if (directory := _running(args)) is not None:
        from reference_nodes.cli._up_running import change_model

        run_trio(change_model, args, directory)
        took()
        return 0
    _prepare(args)
    return run_trio(_up, args, http, took)


def _running(args: argparse.Namespace) -> Path | None:
    """The directory of this identity, where its node runs and is to hear of another model."""
    from reference_nodes.paths import node_dir
    from reference_nodes.process_file import Elsewhere, process_of

    directory = node_dir(home_of(args), args.name)
    try:
        return directory if "model" in args.typed and args.token is None and process_of(directory) else None
    except Elsewhere:
        return None


def _prepare(args: argparse.Namespace) -> None:
    """Find, weigh and fetch what is known to be needed: before a cluster is begun, or a token spent.

    A machine that joins learns from the cluster what the rest is.
    """
    from reference_nodes._display.fetching import ensure_models
    from reference_nodes.paths import cluster_dir, node_dir
    from reference_nodes.up.layers import whole_or_first
    from reference_nodes.up.memory import keep, recall
    from reference_nodes.up.part import FOUNDER

    if args.token is not None:
        JoinToken.parse(args.token)
    home, compute = home_of(args), compute_of(args)
    known, begun = node_dir(home, args.name).exists(), cluster_dir(home).exists()
    memory = recall(node_dir(home, args.name))
    before = memory.part
    if before is not None and as_before(args, memory, begun):
        try:
            return ensure_models(before.roles, before.model, before.draft_model, compute, layers=before.layers)
        except (ModelError, BackendError) as error:
            if (before := without_share(memory)) is None:
                raise
            say(f"note: this machine begins without the model: {error}")
            keep(node_dir(home, args.name), replace(memory, part=before))
            return ensure_models(before.roles, before.model, before.draft_model, compute)
    for package in ("tokenizers", "llvmlite") if args.roles is None or MODELLED & set(args.roles) else ():
        import_module(package)
    guest = args.token is not None or (known and not begun)
    roles = args.roles or ((Role.DRAFTER,) if guest else FOUNDER)
    model = args.model or (_usual(memory) if Role.VERIFIER in roles and not guest else None)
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


def _usual(before: Memory) -> str:
    return (before.part and before.part.model) or MODEL


async def _up(args: argparse.Namespace, http: HttpOptions | None, took: Callable[[], None]) -> int:
    from reference_nodes.runtime.patience import still
    from reference_nodes.up.admission import enter
    from reference_nodes.up.advice import advise
    from reference_nodes.up.memory import recall

    place = await enter(home_of(args), args.name, args.token)
    for note in place.notes:
        say(note)
    if place.how != "known":
        say(f"{place.how} cluster {place.identity.cluster_id.hex()[:8]}")
    if args.advertise and place.cluster is None:
        say("note: --advertise does nothing here: it goes into tokens, which the first machine makes")
    if place.identity.roles is not None:
        http = _within_limits(args, place.identity, http)
    running, page, phones = False, None, Phones(args.json)
    if http is not None and not args.unattended:
        http = phones.heard(http)

    def ready(node: Node, side: HttpSide | None) -> None:
        nonlocal running, page
        running, page = True, None if side is None else side.page
        took()
        tell_ready(node, side, part, place, args, advice, rows, phones.rows)

    async def beside(node: Node) -> None:
        await _beside(place, args, node, page, args.model if wishes else None)

    try:
        before = recall(place.identity.directory)
        wishes = await trio.to_thread.run_sync(names_another_model, args, before, place.cluster is not None)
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


def _within_limits(args: argparse.Namespace, identity: NodeIdentity, http: HttpOptions | None) -> HttpOptions | None:
    """A machine whose token named roles has these, and no part that follows from measuring; gives its HTTP side.

    Raises RoleNotCertified, UsageError.
    """
    from reference_nodes.trust._limits import check_roles

    given = identity.roles or frozenset()
    check_roles(identity.certificate, (*(args.roles or ()), *([Role.CLIENT] if "http" in args.typed else ())))
    args.roles = args.roles or tuple(sorted(given - {Role.CLIENT, Role.STAGE}))
    if not args.roles and Role.CLIENT not in given:
        raise UsageError("this machine joined as a stage alone: start it with `dsdp serve --model MODEL --layers auto`")
    return http if Role.CLIENT in given else None


async def _config(args: argparse.Namespace, place: Place, http: HttpOptions | None) -> tuple[NodeConfig, Part]:
    from dsdproto.roles.leader import LeaderConfig
    from reference_nodes.cli._enrolling import token_in_environment
    from reference_nodes.cli.network import multicast_fault, serving_places
    from reference_nodes.node import NodeConfig
    from reference_nodes.up.memory import keep, recall

    args.host = None
    hosts, interfaces = serving_places(args)
    fault = "" if args.no_mdns else await multicast_fault(interfaces)
    if fault:
        say(f"note: {fault} Other nodes reach this one with --peer.")
    places = None if args.no_mdns or fault else interfaces
    before = recall(place.identity.directory)
    peers = tuple(dict.fromkeys((*args.peer, *place.peers, *before.peers)))
    reached = tuple(dict.fromkeys((*place.peers, *before.peers)))
    if reached != before.peers:  # Whatever comes, the next start finds the cluster.
        keep(place.identity.directory, replace(before, peers=reached))
    part, found = await _part(args, place, before, peers, places)
    if part is not before.part:
        part = await _with_prompts(args, place, part, peers, places)
    memory = await trio.to_thread.run_sync(memory_of, args, place, before, part, abandon_on_cancel=True)
    try:
        keep(place.identity.directory, replace(memory, peers=reached, found=found))
    except OSError as error:
        if part != before.part:  # The running node reads its roles from this file.
            raise
        say(f"warning: cannot write {error.filename}: {error.strerror}. Starting with the saved settings.")
    if args.audit and Role.LEADER not in part.roles:
        say("note: --audit does nothing here while this machine leads no answers: it goes with the machine that does")
    config = NodeConfig(
        roles=tuple(dict.fromkeys((*place.identity.asking_roles, *part.roles))),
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
        upkept=True,
        advertised=advertised(args.advertise, args.port),
        token=args.token or token_in_environment(),
        remember=getattr(args, "remember", None) or "",
    )
    return config, part


async def _part(
    args: argparse.Namespace, place: Place, before: Memory, peers: tuple[str, ...], places: tuple[str, ...] | None
) -> tuple[Part, Found | None]:
    """What this machine is to do: as asked, as before, all of it on the first machine, or what a trial shows; and the
    draft models that it may go on with.
    """
    from dsdpmodels.own.portion import left_beside
    from reference_nodes._display.fetching import ensure_layers, ensure_model
    from reference_nodes.cli.status_command import nodes_found
    from reference_nodes.up.layers import missing_part, spare_part, told, whole_or_first
    from reference_nodes.up.part import FOUNDER, Part, chosen
    from reference_nodes.up.trying import drafts_for, explore, first_draft, served_by_cluster

    have = partial(ensure_model, compute=compute_of(args))
    if before.part is not None and as_before(args, before, place.cluster is not None):
        if before.part.model is not None and {Role.VERIFIER, Role.STAGE} & set(before.part.roles):
            some = partial(ensure_layers, layers=before.part.layers, compute=compute_of(args))
            get = have if before.part.layers is None else some
            await trio.to_thread.run_sync(get, before.part.model, abandon_on_cancel=True)
        if before.part.draft_model is not None:
            await trio.to_thread.run_sync(have, before.part.draft_model, abandon_on_cancel=True)
        return before.part, before.found
    wanted, model = FOUNDER if args.roles is None else args.roles, args.model or _usual(before)
    here = place.identity, peers, places, args.model, args.draft_model, compute_of(args)
    if place.identity.roles is not None and args.model is None:
        if Role.VERIFIER in wanted:
            model = await served_by_cluster(place.identity, peers, places)
        elif Role.DRAFTER not in wanted:
            return chosen(wanted, None, None), None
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
            part = replace(part, roles=(Role.LEADER, *part.roles))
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


async def _with_prompts(
    args: argparse.Namespace, place: Place, part: Part, peers: tuple[str, ...], places: tuple[str, ...] | None
) -> Part:
    """A new part with the layers that ``--read-prompts`` asks for. Without that option, say if it would pay."""
    from reference_nodes.cli.status_command import nodes_found
    from reference_nodes.trust._limits import check_roles
    from reference_nodes.up._helping import helping, offer
    from reference_nodes.up.trying import served_by_cluster

    asked = getattr(args, "read_prompts", False)
    if asked:
        check_roles(place.identity.certificate, (Role.STAGE,))
    elif place.identity.roles is not None or not await trio.to_thread.run_sync(offer, part, ()):
        return part
    nodes = await nodes_found(argparse.Namespace(**{**vars(args), "peer": list(peers)}), place.identity)
    if not asked:
        if sentence := await trio.to_thread.run_sync(offer, part, nodes):
            say(f"note: {sentence}")
        return part
    model = args.model or part.model or await served_by_cluster(place.identity, peers, places)
    return await trio.to_thread.run_sync(helping, part, model, nodes, compute_of(args), abandon_on_cancel=True)


async def _beside(place: Place, args: argparse.Namespace, node: Node, page: str | None, wish: str | None) -> None:
    """What goes on while the node serves. ``wish``: another model for the cluster."""
    from reference_nodes.up._meeting import keep_in_touch
    from reference_nodes.up._site import Site, Terms
    from reference_nodes.up._upkeep import Keeper
    from reference_nodes.up.memory import recall
    from reference_nodes.up.part import AS_ASKED

    memory = recall(place.identity.directory)
    assert memory.part is not None
    roles = memory.part.roles if memory.part.why == AS_ASKED else None
    terms = Terms(place.cluster is not None, roles, args.draft_model, compute_of(args))
    site = Site(node, terms, memory, lambda text: say(plain(text)))
    node.upkeep = keeper = Keeper(
        site, partial(tell_part, as_json=args.json), partial(tell_survival, as_json=args.json)
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(keeper.run, wish)
        nursery.start_soon(keep_in_touch, node, place.identity.directory, args.peer, args.interface)
        if place.cluster is not None:
            nursery.start_soon(suggest_backup, place.cluster, node)
        if place.cluster is not None and not args.unattended:
            nursery.start_soon(await_newcomers, place, args, node, page)
