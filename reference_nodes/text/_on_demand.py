"""Query the machines of ``dsdp up`` for the cluster's default model, and have them load other models on demand."""

from __future__ import annotations

from collections.abc import Callable, Collection

import trio

from dsdpmodels.embedding import is_in_use
from dsdpmodels.files._hub.cache import parse_name
from dsdpmodels.files._names import spellings
from dsdpmodels.files._served_names import has_tokenizer
from dsdpmodels.files.models_store import Q4
from dsdpmodels.files.models_store import meant as match_model_name
from dsdpmodels.files.ollama_models import PREFIX
from dsdproto.registry import ModelState, Role
from dsdproto.wire.messages import Hello, LocalModel
from reference_nodes._display.status_view import StatusView
from reference_nodes.network._peer_reports import model_listing
from reference_nodes.running import Node
from reference_nodes.text.errors import RequestError

POLL_INTERVAL_S = 0.4
"""Seconds between polls while a model loads."""
UNREPORTED_TIMEOUT_S = 10.0
"""Seconds that an awaited model may go unreported. Its machine may be reconnecting."""
LOAD_TIMEOUT_S = 600.0
"""Seconds that a request waits for a model to load, which may first need another model's responses to finish."""
UNLOAD_TIMEOUT_S = 5.0


async def model_states(node: Node) -> list[StatusView]:
    """Return the state of the cluster's models, in the form of a status document's ``up`` section; empty if unknown.

    A node run by ``dsdp up`` asks its own controller (``node.upkeep``). Any other node uses its peers' reports.
    """
    if node.upkeep is not None:
        return [StatusView(node.upkeep.document())]
    peers = await node.reports.gather()
    members = [peer.report.node for peer in peers if peer.report and peer.report.node]
    served = {offer.name: None for peer in peers for offer in peer.hello.models if offer.role == Role.VERIFIER}
    return [StatusView(model_listing(members, served))] if members else []


async def cluster_model(node: Node) -> str | None:
    """Return the cluster's default model, or None if no machine reports one."""
    return next(iter(names(await model_states(node), "model")), None)


def chosen_model(node: Node) -> str | None:
    """Return the default model in the peers' latest reports, unless it is only one machine's guess (clause PL-4)."""
    members = [peer.report.node for peer in node.reports.peers() if peer.report and peer.report.node]
    choices = [member.desired for member in members if member.desired and member.desired.stamp]
    return max(choices, key=lambda choice: choice.stamp).name if choices else None


def require_leader_report(node: Node) -> None:
    """Raise :class:`RequestError` if the node depends on other leaders, and none has reported its models.

    Call this before falling back to a loaded model. During a model change, that is the previous one.
    """
    if node.upkeep is not None or Role.LEADER in node.hello.roles:
        return
    if links := node.reports.awaited_leaders():
        why = f"The leader at {links[0].address} has not reported its models. Try again, or name a loaded model."
        raise RequestError(why, param="model", code="model_unavailable", retry=UNREPORTED_TIMEOUT_S)


async def loadable(node: Node) -> list[str]:
    """Return the models that some machine has on disk and would load on demand."""
    return _distinct(await model_states(node), "loadable")


def _distinct(sections: list[StatusView], *keys: str) -> list[str]:
    """Like :func:`names`, but list the default model only as the cluster spells it."""
    default = names(sections, "model")
    return list(dict.fromkeys(offered_spelling(name, default) for name in names(sections, *keys)))


def offered_spelling(name: str, offered: Collection[str]) -> str:
    """Return the spelling in which a hub or Ollama model is served, so that it is not loaded twice."""
    is_local = not (parse_name(name.removesuffix(Q4)) or name.startswith(PREFIX))
    return name if is_local else min(spellings(name, offered), default=name)


async def full_name(node: Node, text: str, offered: Collection[str]) -> str:
    """Return the model that ``text`` means, whichever ones are loaded, or ``text`` if there is none.

    Raises :class:`RequestError` if it matches several.
    """
    if text in offered:
        return text
    stored = _distinct(await model_states(node), "loadable", "loading", "refused", "served")
    known = sorted({offered_spelling(name, offered) for name in (*offered, *stored)})
    name = match_model_name(text, known)
    if name is None and (matches := [each for each in known if match_model_name(text, [each])]):
        why = f"{text!r} matches several models. Choose one of {', '.join(map(repr, matches))}."
        raise RequestError(why, param="model", code="model_not_found")
    return name or text


def reported_models(node: Node) -> list[LocalModel]:
    """Return the model entries in the latest reports of this machine and the linked ones."""
    members = [node.placement, *(peer.report.node for peer in node.reports.peers() if peer.report)]
    return [model for member in members if member for model in member.models]


def not_draining(node: Node, offered: Collection[str]) -> set[str]:
    """Return the ``offered`` models that are not being unloaded (clause PL-11) or moved to another machine (PL-14)."""
    unloading = {model.name for model in reported_models(node) if model.state == ModelState.DRAINING}
    return set(offered) - unloading - _moving(node)


def _moving(node: Node) -> set[str]:
    """Return the models that only draining peers serve, and that another machine can load."""
    leaving: set[str] = set()
    staying = _targets(node.hello)
    members = [node.placement]
    for peer in node.reports.peers():
        if peer.report and peer.report.leaving:
            leaving |= _targets(peer.hello)
        else:
            staying |= _targets(peer.hello)
            members.append(peer.report.node if peer.report else None)
    stored = {each.name for member in members if member for each in member.models if each.state == ModelState.STORED}
    return (leaving - staying) & stored


def _targets(hello: Hello) -> set[str]:
    return {offer.name for offer in hello.models if offer.role == Role.VERIFIER}


def lacks_tokenizer(node: Node, name: str) -> bool:
    """Return whether only other machines have a model's tokenizer, and one that may load it does not share it."""
    if node.placement and any(model.name == name for model in node.placement.models):
        return False
    return any(model.private for model in reported_models(node) if model.name == name) and not has_tokenizer(name)


def expiries(node: Node) -> dict[str, int]:
    """Return the models that were loaded on demand, each with the Unix time at which it is unloaded if idle."""
    return {model.name: model.expires for model in reported_models(node) if model.expires is not None}


async def unload(node: Node, name: str) -> bool:
    """Unload one of :func:`expiries` or a local embedding model. Return False if that waits for responses to end."""
    node.reports.request_keep_alive(name, 0)
    with trio.move_on_after(UNLOAD_TIMEOUT_S):
        while name in expiries(node) or is_in_use(name):
            await trio.sleep(POLL_INTERVAL_S)
        return True
    return False


async def load_on_demand(
    node: Node, text: str, offered: Callable[[], Collection[str]], say: Callable[[str], None] = lambda text: None
) -> str | None:
    """Request the model that ``text`` refers to, wait until it is among those ``offered``, and return its name.

    Returns None if no machine has the model on disk. Nothing is ever downloaded.

    :param say: called with one line when the wait begins.

    Raises :class:`RequestError` if the model cannot be loaded, or on timeout.
    """
    name, sections = await _find_reported(node, text)
    if name is None:
        return None
    if name in names(sections, "loadable", "loading"):
        say(f"loading {name}")
    node.asks.append(name)
    node.reports.publish()
    begin = known = trio.current_time()
    try:
        while name not in not_draining(node, offered()):
            now = trio.current_time()
            for refusal in filter(None, (section["refused"][name].text for section in sections)):
                why = f"{name!r} cannot be loaded: {refusal}"
                if name in names(sections, "model"):  # The cluster keeps trying to load its default model.
                    raise RequestError(why, param="model", code="model_unavailable", retry=UNREPORTED_TIMEOUT_S)
                raise RequestError(why, param="model", code="model_not_found")
            known = now if name in (*offered(), *names(sections, "loadable", "loading")) else known
            if now > known + UNREPORTED_TIMEOUT_S or now > begin + LOAD_TIMEOUT_S:
                why = f"{name!r} has not been loaded within {now - begin:.0f} s; see `dsdp status` for its progress."
                raise RequestError(why, param="model", code="model_unavailable", retry=UNREPORTED_TIMEOUT_S)
            await trio.sleep(POLL_INTERVAL_S)
            sections = await model_states(node)
    finally:
        node.asks.remove(name)
        node.reports.publish()
    return name


async def _find_reported(node: Node, text: str) -> tuple[str | None, list[StatusView]]:
    """Return the model that ``text`` refers to, or None if no machine has it, and the :func:`model_states`.

    After a model change, a client may first reach a machine that has only the previous model. It then waits for its
    other links.
    """
    deadline = trio.current_time() + UNREPORTED_TIMEOUT_S
    while True:
        sections = await model_states(node)
        name = match_model_name(text, names(sections, "loadable", "loading", "refused", "served"))
        is_expected = node.upkeep is None and names(sections, "served") and text == chosen_model(node)
        if name or not is_expected or trio.current_time() >= deadline:
            return name, sections
        await trio.sleep(POLL_INTERVAL_S)


def names(sections: list[StatusView], *keys: str) -> list[str]:
    """Return the model names in these fields, each of which is a name, a list of names, or an object keyed by name."""
    values = [section[key].value for section in sections for key in keys]
    found = [each for value in values for each in (value if isinstance(value, list | dict) else [value])]
    return list(dict.fromkeys(each for each in found if isinstance(each, str)))
