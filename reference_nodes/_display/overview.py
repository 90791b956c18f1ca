"""Build the summary of ``dsdp status`` from status documents: health, and what each machine contributes. No I/O.

Each node reports its status as JSON, which is read through the tolerant :class:`StatusView`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

from dsdproto._private_models import is_private_name
from reference_nodes._display.activity import activity_text
from reference_nodes._display.machines import MachineStatus, machines_in, offered_models
from reference_nodes._display.speed import slow_machines, speed_lines
from reference_nodes._display.status_view import (
    StatusView,
    is_limited,
    knows_cluster,
    names_in,
    short,
    trusted_fields,
)
from reference_nodes._display.survival import context_limit_text, engines_text, is_reproducible, survival_text

NO_NODES_HINT = "Run `dsdp up` on a machine of the cluster. If it is already running, run `dsdp doctor` to diagnose."
NO_LEADER = "No leader is reachable. Run `dsdp up` on a machine that has the model."
DRAFT_HEAD = "its draft head"
GETTING_READY = "The machines that hold its layers are still starting. Try again in a moment."
JOINING = "has just joined, and may still be downloading or loading; see its own output"
RECOVERING = "A machine with enough free memory will load it automatically. Try again in a minute."
QUORUM = 3
"""Number of voters that a commit group needs to survive the loss of one."""
VAGUE_REASONS = ("paused", "silent", "unused")
"""Codes for an unused drafter that name no cause, from the most to the least informative."""


class Overview:
    """The combined view of several nodes' status documents.

    :param documents: one per queried node; for a node that did not respond, it has ``asked_at`` and ``error``.
    :param members: names of the cluster's machines, by node ID; an empty name is unknown.
    :param has_tokenizer: returns whether this machine has a model's tokenizer.
    :param newcomers: node IDs of members that have just joined, and that this machine has not met yet.
    """

    def __init__(
        self,
        documents: Iterable[object],
        members: Mapping[str, str] | None = None,
        has_tokenizer: Callable[[str], bool] = lambda model: True,
        newcomers: Collection[str] = (),
    ) -> None:
        self._members, self._has_tokenizer = members or {}, has_tokenizer
        views = [trusted_fields(StatusView(each)) for each in documents]
        self._errors = [_query_error(each) for each in views if not each["node"].text]
        self._documents = list({each["node"].text: each for each in views if each["node"].text}.values())
        self._machines = machines_in(self._documents)
        self._departed = {peer["node"].text for each in self._documents for peer in each["departed"]}
        self.newcomers = set(newcomers) - self._departed
        """Node IDs of the members that are expected to be missing, because they have just joined."""
        leaders = {each.node for each in self._machines if "leader" in each.roles}
        self._has_leader = bool(leaders)
        self._serving = [
            each for each in self._machines if each.runnable_targets and leaders & {each.node, *each.linked}
        ]
        self.answering = sorted({name for each in self._serving for name in each.runnable_targets})
        """Names of the models that a leader can serve now."""
        unlimited = [each for each in self._documents if not is_limited(each)]
        # A model is expected if `dsdp up` places it, a pipeline runs it, or a stage holds layers for another machine.
        wanted = {each[section]["model"].text for each in unlimited for section in ("up", "group", "stage")}
        self.down = sorted(wanted - {"", *self.answering})
        """Names of the models that should be available, but are not."""
        self._only_engines = not leaders and any("engine" in each.roles for each in self._machines)
        self.ready = bool(self.answering or self._only_engines) and not self.down
        """Whether the cluster can serve requests."""

    def missing(self) -> dict[str, str]:
        """Return the names of the members that no responding node is linked to, by node ID."""
        present = {entry["node"].text for each in self._documents for entry in (each, *each["links"])}
        names = names_in(*self._documents)
        absent = {node: name for node, name in self._members.items() if node not in present}
        if self._documents and not any(each["leader"] for each in self._documents):
            # Only a leader is linked to all members. The others know only whom they have lost.
            absent = {node: name for node, name in absent.items() if node in self._departed}
        return {node: names.get(node) or StatusView(name).text or short(node) for node, name in absent.items()}

    def lines(self) -> list[str]:
        """Return a headline that says whether the model is available, then each problem with its remedy."""
        problems = list(dict.fromkeys(self._problems()))
        if not self._machines:
            return ["No node of this cluster reported its status.", *problems, NO_NODES_HINT]
        if not any(map(knows_cluster, self._documents)):
            return ["Unknown: only machines with limited roles responded.", *problems, "Query a leader with --peer."]
        phrases = [
            "an inference engine is connected" if self._only_engines else "",
            _with_verb(self.answering, "is available", "are available"),
            _with_verb(self.down, "is unavailable", "are unavailable"),
        ]
        state = "; ".join(filter(None, phrases)) or "no model is available"
        if not self.ready:
            return [f"Not ready: {state}.", *problems, *self._why_unavailable()]
        if problems:
            return [f"{state}, but there are problems.", *problems]
        if self._only_engines or any(each.document for each in self._serving):
            return [f"All is well: {state}."]
        return [f"All is well, as far as the queried machines can tell: {state}."]

    def _problems(self) -> Iterator[str]:
        """Yield one line for each problem that the nodes report or that their documents imply."""
        yield from self._errors
        # Every machine reports the same cluster-wide problem, so only the first one is quoted.
        senders = {each.document["up"]["trouble"].text: each.name for each in reversed(self._machines)}
        yield from (f"{name}: {text.rstrip('.')}." for text, name in senders.items() if text)
        names = names_in(*self._documents)
        for machine in self._machines:
            document = machine.document
            for notice in document["notices"]:
                yield f"{machine.name}: {notice['text'].text} {notice['advice'].text}"
            # Stale addresses are dialed forever, so a dial error matters only if the machine has no links at all.
            errors: dict[str, str] = {}
            for peer in () if machine.linked else document["dialing"]:
                if peer["error"].text:
                    errors.setdefault(names.get(peer["node"].text, peer["peer"].text), peer["error"].text)
            yield from (f"{machine.name} cannot reach {name}: {error}" for name, error in errors.items())
        yield from self._lost_models()
        yield from slow_machines(self._machines)
        for model in self.answering:
            if not self._has_tokenizer(model):
                yield f"This machine has no tokenizer for {model}. {tokenizer_advice(model)}"

    def _lost_models(self) -> Iterator[str]:
        """Report models whose last verifier left, unless a ``dsdp up`` machine is taking over or can load them."""
        known = {*self.answering, *self.down}
        known |= {name.text for each in self._documents for name in each["up"]["loadable"]}
        for machine in self._machines:
            for peer in machine.document["departed"] if machine.document["leader"] else ():
                for model in [x.text for x in peer["targets"] if x.text not in known and not is_private_name(x.text)]:
                    known.add(model)
                    lost = f"{machine.name} has lost {peer['machine'].text}, the last verifier of {model}."
                    yield f"{lost} Start it again, or serve the model on another machine."

    def _why_unavailable(self) -> list[str]:
        """Explain why a model is unavailable. Missing layers are omitted: the first stage has a notice for them."""
        busy = [f"{each.name} is {doing}." for each in self._machines if (doing := each.document["up"]["doing"].text)]
        if busy:
            return [*busy, "Try again when that is done."]
        groups = [group for each in self._documents if (group := each["group"]) and not group["whole"]]
        if groups:
            return [] if any(group["missing"] for group in groups) else [GETTING_READY]
        if managed := [each["up"] for each in self._documents if each["up"]["model"].text in self.down]:
            return [] if any(section["trouble"] for section in managed) else [RECOVERING]
        if not self._has_leader:
            return [NO_LEADER]
        model = self.down[0] if self.down else "MODEL"
        what = model if self.down else "a model"
        return [f"No leader reaches a machine with {what}. Run `dsdp up --model {model}` on one with enough memory."]

    def parts(self) -> dict[str, str]:
        """Return a description of each machine's roles and contribution, by machine name, leaders first."""
        accepted: Counter[str] = Counter()
        tokens, guests = 0.0, set[str]()
        for document in self._documents:
            totals = document["leader"]["totals"]
            tokens += totals["tokens"].number
            for drafter in totals["drafters"]:
                accepted[drafter["node"].text] += int(drafter["accepted"].number)
                guests |= {drafter["node"].text} if drafter["guest"] else set()
        shares = {node: share_text(count / tokens) for node, count in accepted.items() if tokens}
        machines = sorted(self._machines, key=lambda each: ("leader" not in each.roles, each.name))
        rows = {
            each.name: "; ".join(self._describe_roles(each, shares.pop(each.node, ""))) or "idle" for each in machines
        }
        for node, name in self.missing().items():
            drafted = f"; it drafted {share} of the text" if (share := shares.pop(node, "")) and accepted[node] else ""
            state = JOINING if node in self.newcomers else f"is not connected{drafted}"
            rows[f"{name} ({short(node)})" if name in rows else name] = state
        names = names_in(*self._documents)
        for node in filter(accepted.get, shares):
            what = "drafts for its own requests:" if node in guests else "has left; it drafted"
            rows[names.get(node, short(node))] = f"{what} {shares[node]} of the text"
        return rows

    def _describe_roles(self, machine: MachineStatus, share: str) -> Iterator[str]:
        """Yield phrases for what a machine does. ``share`` is the formatted fraction of the text that it drafted."""
        document, group, stage = machine.document, machine.document["group"], machine.document["stage"]
        if "leader" in machine.roles:
            yield "accepts requests"
        if "engine" in machine.roles:
            yield "passes drafts to an inference engine"
        if whole := [name for name in machine.targets if name != group["model"].text]:
            yield f"runs {', '.join(whole)}"
        if group:
            yield f"runs {_layers(group['here'])} of {group['model'].text}"
        if stage:
            yield f"{'runs' if stage['head'] else 'holds'} {_layers(stage['layers'])} of {stage['model'].text}"
        elif "stage" in machine.roles:
            yield "holds layers of a model"
        heads = [DRAFT_HEAD] * any(offer["draft_head"] for offer in document["models"])
        if "drafter" in machine.roles or heads:
            yield self._drafts(machine, heads + offered_models(document, "drafter"), share)
        reports = [entry for each in self._documents for entry in each["leader"]["draft_heads"]]
        if {bool(entry["paused"]) for entry in reports if entry["node"].text == machine.node} == {True}:
            yield "its draft head is paused because it would add no speed"
        if "voter" in machine.roles and machine.roles <= {"voter", "client"}:
            yield "replicates responses in progress"
        yield from _disk_cache(document["disk_cache"])
        if doing := document["up"]["doing"].text:
            yield f"is {doing}"
        if document["leaving"] or document["leader"]["leaving"] or document["verifier"]["leaving"]:
            yield "is leaving"

    def _drafts(self, machine: MachineStatus, models: list[str], share: str) -> str:
        text = f"drafts with {', '.join(models)}" if models else "drafts"
        text += f": {share} of the text" if share else ""
        leaders = [each["leader"] for each in self._documents if each["leader"]]
        unused = [{entry["node"].text: entry for entry in each["unused_drafters"]} for each in leaders]
        entries = [each[machine.node] for each in unused if machine.node in each]
        if entries and len(entries) == len(leaders):  # One leader that uses the drafter is enough.
            subject = f"as for {models[-1]}, " if DRAFT_HEAD in models else ""
            return f"{text}; {subject}{min(entries, key=_vagueness)['reason'].text}"
        reports = [entry for each in self._documents for entry in each["leader"]["drafters"]]
        paused = [bool(entry["resting"]) for entry in reports if entry["node"].text == machine.node]
        return text + (", and is paused because it would add no speed" if paused and all(paused) else "")

    def speed(self, every_pair: bool = False) -> list[str]:
        """See :func:`speed_lines`."""
        return speed_lines(self._machines, self._serving, every_pair)

    def activity(self) -> str:
        """Describe the requests in progress; empty if there are none."""
        return activity_text(session for each in self._documents for session in each["leader"]["sessions"])

    def pool(self) -> str:
        """Describe whether the model is pooled, and what that gains; empty if a pool is not in question."""
        return next(filter(None, (each.document["up"]["pool"]["text"].text for each in self._machines)), "")

    def survival(self) -> str:
        """Describe whether a response survives the loss of any one machine; empty if that is unknown."""
        # The machine with the most links knows most.
        for machine in sorted(self._machines, key=lambda each: (-len(each.linked), "leader" not in each.roles)):
            if text := machine.document["up"]["survival"]["text"].text:
                return text
        if not self.answering or not any(each["leader"] for each in self._documents):
            return ""
        voters = [each for each in self._machines if "voter" in each.roles]
        copies = Counter(name for each in self._serving for name in set(each.runnable_targets))
        needs = {
            "a second leader": sum("leader" in each.roles for each in self._machines) < 2,
            "a second machine with the model": min(copies.values()) < 2,
        }
        if missing := [need for need, lacking in needs.items() if lacking]:
            return f"A machine failure can lose a response. Failover needs: {', '.join(missing)}."
        # Two pipelines may share one stage, which is then a single point of failure.
        split = any("stage" in each.roles for each in self._machines)
        has_quorum = len(voters) >= QUORUM and sum("leader" in each.roles for each in voters) > 1
        return "" if split else " ".join(dict.fromkeys([survival_text(has_quorum), *self._failover_limits()]))

    def _failover_limits(self) -> Iterator[str]:
        """Yield the limits of failover between queried verifiers that differ in context length or numeric profile."""
        for model in self.answering:
            offers = {
                machine.name: offer
                for machine in self._serving
                for offer in machine.document["models"]
                if (offer["role"].text, offer["name"].text) == ("verifier", model)
            }
            if len(offers) < 2:
                continue
            *_, (second, _), (longest, name) = sorted((x["max_context"].number, name) for name, x in offers.items())
            if second < longest:
                yield context_limit_text(name, int(second))
            known = [offer for offer in offers.values() if offer["engine"]]
            if len(known) > 1 and not is_reproducible([offer["profile"].string for offer in known]):
                yield engines_text(offer["engine"].text for offer in known)


def _disk_cache(cache: StatusView) -> Iterator[str]:
    """Yield phrases about a machine's disk cache, once it has been used."""
    size, hits, tokens = (cache[name].number for name in ("bytes", "hits", "hit_tokens"))
    if size or tokens:
        yield f"caches {size / 1e6:,.0f} MB of prompts on disk (hits: {hits:.0f}, tokens read: {tokens:,.0f})"
    if reason := cache["paused"].text:
        yield f"caches no new prompts on disk, because {reason}"
    elif error := cache["error"].text:
        yield f"cannot write to its disk cache: {error}"


def _vagueness(unused: StatusView) -> int:
    """Rank one leader's reason for not using a drafter. A leader that tried the drafter knows more."""
    code = unused["code"].text
    return 1 + VAGUE_REASONS.index(code) if code in VAGUE_REASONS else 0


def tokenizer_advice(model: str) -> str:
    """Return what to do on a machine that lacks the tokenizer of a model which another node serves."""
    return (
        f"Copy the model's .gguf file or folder here under the name {model}, and run `dsdp pull PATH`. "
        "Or start the machine that has it with `dsdp up --share-weights on`."
    )


def share_text(share: float) -> str:
    """Format a fraction as a percentage. A small positive fraction is never rounded to 0."""
    return "under 1 %" if 0 < share < 0.01 else f"{100 * min(share, 1):.0f} %"


def _query_error(document: StatusView) -> str:
    """Return why a queried node provided no usable status document."""
    foreign = f"{document['asked_at'].text} sent its status in an unknown format: see `dsdp status --json`."
    return document["error"]["text"].text or foreign


def _with_verb(names: list[str], one: str, several: str) -> str:
    return f"{' and '.join(names)} {one if len(names) == 1 else several}" if names else ""


def _layers(span: StatusView) -> str:
    """Format a layer range. In status documents, the end of a range is exclusive."""
    match [int(each.number) for each in span]:
        case [first, end]:
            return f"layer {first}" if end == first + 1 else f"layers {first} to {end - 1}"
    return "layers"
