"""Run one randomized scenario: bursts of events, each followed by a quiet period, checking how the cluster reacts.

This tests the automatic layer placement of ``dsdp up``. Machines join, die, return, change speed and are partitioned.
Afterwards the cluster must settle without flapping, and serve requests if the model still fits.

Each simulated machine chooses its layers with the production control loop, `Reconciler`.
"""

from __future__ import annotations

import random
import traceback
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256
from itertools import permutations
from math import inf
from typing import Any

from dsdplab.simulator._placement._model_changes import ModelChangeScenario
from dsdplab.simulator._placement._pools import PoolScenario
from dsdplab.simulator._placement.client import RequestDriver, start_request
from dsdplab.simulator._placement.computer import NOISE, OBSERVE_S, Computer, Site
from dsdplab.simulator._placement.limited import arbitrary_peer
from dsdplab.simulator._placement.nodes import ALL_LAYERS, MAX_RECONNECT_S, PEER_TIMEOUT_S, STEP_S, Lan
from dsdplab.simulator.checks import Checker
from dsdplab.simulator.cluster import contract_of, name_of
from dsdplab.simulator.host import SimNode
from dsdplab.simulator.scenario import CLIENT, MEMBERS, Scenario
from dsdplab.simulator.violation import Violation
from dsdproto.policy._layer_split import gaps
from dsdproto.roles._pipeline_stages import COOLDOWN_S
from dsdproto.testmodel import LAYERS
from reference_nodes.cluster.placement import AGREE, GRACE, Machine, ModelCapacity, Span, copies, survival

PROPAGATION_S, RETRY_INTERVAL_S = 4 * OBSERVE_S, 1.0
"""Seconds for a report and its replies to propagate, and seconds between client retries."""
# The worst case adds up failure detection, reports, the grace periods before a lost machine is replaced, the time for
# which a plan must be stable before it is applied, a failed stage's cooldown, and client retries.
RECOVERY_TIMEOUT_S = (
    PEER_TIMEOUT_S + PROPAGATION_S + GRACE + AGREE + GRACE + COOLDOWN_S + 2 * (RETRY_INTERVAL_S + MAX_RECONNECT_S)
)
"""Maximum seconds from the last event until the model responds again, excluding load time."""
SETTLE_TIMEOUT_S = 900.0
"""Seconds after which a cluster that has not settled counts as a violation."""
MAX_MACHINES = 6
"""Maximum number of machines in a run."""
FORWARD_TIMES_S = tuple([0.1 * 1.5**step for step in range(10)])
"""Forward pass times in seconds. The slowest machines would get no sessions next to the fastest."""
IDLE_S = 3600.0
CONTEXTS = (1024, 4096, 8192)
"""Context lengths of machines that hold the whole model. A split model has the middle one."""
MEMORY_SIZES = ((20,), (20, 20, 10, 0), (20, 10, 10, 6), (12, 10, 8, 6), (9, 7, 5, 3))
"""Memory sizes in layers; each run draws from one tuple. The first pipeline stage needs two layers' worth extra."""


def can_hold(machines: Sequence[Machine], layers: int) -> bool:
    """Return whether these machines can hold a model together. Tries every order, independently of the planner."""
    if any(each.holds == (0, layers) or (not each.fixed and each.room and each.room.whole) for each in machines):
        return True
    # No machine can run the model alone, so try a pipeline. A machine with user-pinned roles adds only the layer range
    # that it has. Any other adds as many layers as fit in its memory, as the first stage or as a later one.
    for order in permutations(machines):
        covered = 0
        for each in order:
            if not each.fixed and each.room is not None:
                covered = covered + each.room.stage if covered else min(each.room.head, layers - 1)
            elif each.holds is not None and (0 < each.holds[0] <= covered or not each.holds[0] + covered):
                covered = max(covered, each.holds[1])
        if covered >= layers:
            return True
    return False


@dataclass(slots=True)
class PlacementOutcome:
    """The result of one run."""

    violation: Violation | None = None
    lines: list[tuple[float, str]] = field(default_factory=list)
    """Log of events, placement changes and responses, timed by the Reconcilers' clocks."""
    counts: Counter[str] = field(default_factory=Counter)
    longest: dict[str, float] = field(default_factory=dict)
    """Longest recovery times in seconds, by cause."""
    trace: list[tuple[float, str, str, str, Any]] = field(default_factory=list, repr=False)
    events: int = 0
    """Number of simulator events."""
    seconds: float = 0.0
    """Simulated duration."""

    def digest(self) -> str:
        """Return a SHA-256 of the whole run, which is equal for equal runs in any process."""
        return sha256(repr((self.lines, self.trace, self.events, str(self.violation))).encode()).hexdigest()


def play(seed: int) -> PlacementOutcome:
    """Run a seed to its end or to the first violation. Exceptions are reported as violations."""
    scenario = PlacementScenario(seed)
    outcome = scenario.outcome

    def note(seconds: float, kind: str, text: str) -> None:
        outcome.counts[kind] += 1
        outcome.lines.append((scenario.site.now + seconds, text))

    try:
        scenario.run()
        outcome.lines.append((scenario.site.now, "a second cluster starts, whose users change the model"))
        ModelChangeScenario(seed, note).run()
        outcome.lines.append((scenario.site.now, "a third cluster starts, whose machines pool their GPUs"))
        PoolScenario(seed, note).run()
    except Violation as found:
        outcome.violation = found
    except Exception as error:
        outcome.violation = Violation("exception", f"{type(error).__name__}: {error}\n{traceback.format_exc(limit=-3)}")
    outcome.trace, outcome.events, outcome.seconds = scenario.lan.trace, scenario.lan.events, scenario.site.now
    return outcome


class PlacementScenario:
    """A randomized scenario: generates events, sends requests, and raises :class:`Violation` if a check fails."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(f"dsdp machines {seed}")
        self.lan = Lan(self.rng)
        self.site = Site(self.lan, self.rng, self)
        self.outcome = PlacementOutcome()
        self._checker = Checker(self.lan, contract_of(Scenario(0)), ())
        self.lan.observe, self.lan.on_sent = self._observed, self._checker.sent
        self._sizes = self.rng.choice(MEMORY_SIZES)
        self._events = 0
        """Events since the cluster last settled. The next two fields cover the same period."""
        self._changes = Counter[str]()
        self._loading = 0.0
        """Longest load time."""
        self._last_event_at = self._switched = self._measured = -inf
        """Times of the last event, the last role change, and the last detected change of speed."""
        self._changed: dict[str, float] = {}
        """Time of each machine's last placement change."""
        self._response_due: tuple[float, str] | None = None
        """If a response is due: since when, and after what."""
        self._request: RequestDriver | None = None
        self._request_checked = True
        """Whether the latest request has ended and been checked."""
        self._was_stable = False
        """Whether the cluster had been quiet for a while when the current request began."""
        self._sessions = 0
        self._context_rng = random.Random(f"dsdp contexts {seed}")
        self._context_before_joins: int | None = 0
        """The longest context before any join since the cluster settled; None once anything else has happened."""

    # ------------------------------------------------------------ events

    def run(self) -> None:
        """Run the scenario: machines join, one or two bursts of events follow, and then an idle hour."""
        rng = self.rng
        for _ in range(rng.choice((2, 2, 3, 3, 3, 3, 4, 4, 5))):
            self._advance(rng.choice((0.1, 3.0, 30.0)) * rng.random())
            self._join()
        self._settle()
        for _ in range(rng.choice((1, 1, 1, 2))):
            self._skip(IDLE_S * rng.random())
            for number in range(rng.choice((1, 1, 2, 3, 5))):
                if number:
                    self._advance(rng.choice((1.0, 10.0, 25.0, 60.0)) * rng.random())
                self._run_until(lambda: self._request is None or self._request.done or not self._request.quorum)
                self._inject_event(at_rest=not number)
            self._settle()
        self._send_limited_report()
        self._skip(IDLE_S)
        self._settle()

    def _inject_event(self, at_rest: bool) -> None:
        """Inject one random event. `at_rest` is true for the first event of a burst."""
        rng, computers = self.rng, list(self.site.computers.values())
        alive, dead = [each for each in computers if each.alive], [each for each in computers if not each.alive]
        measured, holders = [each for each in alive if each.room.whole], [each for each in alive if each.loaded_layers]
        choices: list[tuple[Callable[[], None], float]] = [
            (self._join, 1.0 * (len(computers) < MAX_MACHINES)),
            (lambda: self._kill(rng.choice(alive + holders), at_rest), 4.0 * bool(alive)),
            (lambda: self._restart(rng.choice(dead)), 6.0 * bool(dead)),
            (lambda: self._change_speed(rng.choice(measured)), 2.0 * bool(measured)),
            (self._partition, 4.0 if self.lan.partitioned else 1.0),
        ]
        rng.choices([action for action, _ in choices], [weight for _, weight in choices])[0]()
        if rng.random() < 0.2:
            rng.choice([each for each in computers if each.loaded_layers is None] or computers).next_load_fails = True
        self.site.later(GRACE * rng.random(), self._send_limited_report)

    def _send_limited_report(self) -> None:
        """Send a report from a node not trusted to hold layers. It is no event, since it must have no effect."""
        self.site.limited = (arbitrary_peer(self.rng),)
        self._note("reports of limited nodes", "a limited node sends an arbitrary report")
        self._wake_all()

    def _wake_all(self) -> None:
        for computer in self.site.computers.values():
            computer.wake()

    def _event(self, kind: str, text: str) -> None:
        """Log a cluster event, and cancel the current recovery deadline."""
        self._note(kind, text)
        self._events += 1
        joins_only = kind in ("joins", "returns") and self._context_before_joins is not None
        self._context_before_joins = (
            max(self._context_before_joins or 0, self.lan.longest_context()) if joins_only else None
        )
        self._last_event_at, self._response_due = self.lan.now, None

    def _join(self) -> None:
        """Add a machine with random memory, speed and initial layers."""
        rng, site = self.rng, self.site
        size, name = rng.choice(self._sizes), MEMBERS[len(site.computers)]
        capacity = ModelCapacity(size >= LAYERS + 2, min(max(size - 2, 0), LAYERS - 1), min(size, LAYERS - 1))
        machine = Machine(name, drafts=rng.random() < 0.7, stored=rng.random() < 0.4)
        held = [each.holds for each in self._reachable() if each.holds is not None]
        if not site.computers or (not copies(held, LAYERS) and rng.random() < 0.6):
            head_end = max((last for first, last in held if not first), default=0)
            first, last = gaps(head_end, LAYERS, [span for span in held if span[0]])[0]
            last = min(last, first + (capacity.stage if first else capacity.head))
            holds = ALL_LAYERS if capacity.whole else (first, last) if first < last else None
            machine = replace(machine, holds=holds)
        elif rng.random() < 0.1:
            first = rng.randrange(LAYERS)
            span = (first, rng.randint(first + 1, LAYERS)) if rng.random() < 0.7 else ALL_LAYERS
            machine = replace(machine, holds=span if capacity.takes(span, LAYERS) else None, fixed=True)
        elif capacity.whole and rng.random() < 0.25:
            machine = replace(machine, holds=ALL_LAYERS)
        computer = Computer(
            site, machine, capacity, rng.choice(FORWARD_TIMES_S), rng.choice((1.0, 5.0, 20.0)), not site.computers
        )
        traits = [trait for trait in ("fixed", "drafts", "stored") if getattr(machine, trait)]
        facts = [f"memory for {size} layers", f"{computer.seconds:.2f} s a forward", *traits]
        self._event("joins", f"{name} joins with {_describe_layers(machine.holds)}: {', '.join(facts)}")
        self.lan.contexts[name] = self._context_rng.choice(CONTEXTS)
        self.lan.add_machine(name, self._checker.durable)
        site.computers[name] = computer
        computer.start()

    def _kill(self, computer: Computer, at_rest: bool) -> None:
        """Kill a machine, usually mid-response unless :func:`survival` lists it as a single point of failure."""
        alive, silent = self._reachable(), self.rng.random() < 0.5
        safe = len(alive) >= 3 and computer.reported in alive and computer.name not in survival(alive, LAYERS)
        if at_rest and safe and self.rng.random() < 0.7 and (request := self._send_request(6, True, 0.02)) is not None:
            self._run_until(lambda: request.tokens > 0 or request.done)
            self.outcome.counts["deaths in mid-answer"] += not request.done
        self._event("deaths", f"{computer.name} {'loses power' if silent else 'is killed'}")
        computer.die(silent)

    def _restart(self, computer: Computer) -> None:
        self._event("returns", f"{computer.name} comes back")
        computer.start()

    def _change_speed(self, computer: Computer) -> None:
        computer.seconds = self.rng.choice([each for each in FORWARD_TIMES_S if each != computer.seconds])
        self._event("changes of speed", f"{computer.name} takes {computer.seconds:.2f} s a forward")

    def _partition(self) -> None:
        """Heal the current network partition, or else cut off up to half of the machines."""
        names = list(self.site.computers)
        isolated = [] if self.lan.partitioned else sorted(self.rng.sample(names, self.rng.randint(1, len(names) // 2)))
        self._event("partitions and their ends", f"cut off: {', '.join(isolated) or 'nobody'}")
        self.lan.partition(isolated)
        self.site.update_reachability()

    # ------------------------------------------------------------ time

    def _advance(self, seconds: float) -> None:
        end = self.lan.now + seconds
        self.lan.at(end, lambda: None)
        self._run_until(lambda: self.lan.now >= end)

    def _run_until(self, until: Callable[[], bool]) -> None:
        lan, began = self.lan, self.lan.now
        while not until():
            lan.step()
            if not self._request_checked:
                self._check_request()
            if lan.now > max(began, self._last_event_at) + SETTLE_TIMEOUT_S:
                raise Violation("rest", f"model placement did not stabilize within {SETTLE_TIMEOUT_S:g} s")

    def _is_settled(self) -> bool:
        site = self.site
        if site.pending or not self._request_checked:
            return False
        return all(each.reconciler.settled for each in site.computers.values() if each.alive)

    def _skip(self, seconds: float) -> None:
        """Skip idle time on the Reconcilers' clocks."""
        self.site.skipped += seconds
        self._wake_all()

    def _settle(self) -> None:
        """After a burst, wait for a response and a stable placement. Then check redundancy and context length."""
        site = self.site
        if self._events:
            self._expect_response(self._last_event_at, "an event")
        while True:
            self._run_until(self._is_settled)
            if (
                self._request is None
                or self._switched < self._request.began
                or not self._expect_response(self.lan.now, "rest")
            ):
                break
        alive = self._reachable()
        num_capable = sum(
            each.holds == ALL_LAYERS or (not each.fixed and (each.room or ModelCapacity()).whole) for each in alive
        )
        if len(alive) >= 3 and num_capable >= 2 and (needed := survival(alive, LAYERS)):
            raise Violation(
                "second-copy",
                f"{num_capable} machines can hold the model, yet losing {needed[0]} alone would make it unavailable",
            )
        best = min(
            [each.seconds for each in alive if each.keeps and each.holds == ALL_LAYERS and each.seconds], default=0
        )
        for each in alive:
            free = each.holds is None and not each.fixed and each.room and each.room.whole
            if free and (each.seconds or inf) <= best:
                raise Violation("second-copy", f"{each.id} is fast enough and has the memory, but lacks the model")
        if (context := self.lan.longest_context()) < (self._context_before_joins or 0):
            raise Violation(
                "takes-away", f"a machine joined, and the context fell from {self._context_before_joins} to {context}"
            )
        self._context_before_joins = 0
        self._events, self._loading = 0, 0.0
        self._changes.clear()
        self.outcome.lines.append((site.now, "at rest"))

    # ------------------------------------------------------------ callbacks from the machines

    def changes(self, computer: Computer) -> None:
        """Check a Reconciler's decision to hold different layers."""
        name, holds = computer.name, computer.reported.holds
        self._note(
            "changes",
            f"{name} is to hold {_describe_layers(holds)}{' (urgent)' if computer.state.default.urgent else ''}",
        )
        if computer.reported.fixed or (holds is not None and not computer.room.takes(holds, LAYERS)):
            raise Violation(
                "room",
                f"{name} was assigned model layers although they exceed its memory or its user pinned its roles",
            )
        if computer.loaded_layers == ALL_LAYERS:
            raise Violation("flap", f"{name} unloads the model, so sessions cannot return when it speeds up")
        self._changes[name] += 1
        if self._changes[name] > self._events:
            raise Violation(
                "flap",
                "placement is unstable: "
                f"the model layers assigned to {name} changed {self._changes[name]} times "
                f"after only {self._events} cluster events",
            )
        before, self._changed[name] = self._changed.get(name, -inf), self.lan.now
        if max(self._last_event_at, self._measured) < before - PEER_TIMEOUT_S - PROPAGATION_S:
            raise Violation(
                "flap",
                f"placement is unstable: the model layers assigned to {name} changed again, "
                "though nothing happened in the cluster since the last change",
            )

    def measured(self, computer: Computer, before: float | None) -> None:
        """Check and record that a machine reports a new speed."""
        if before and abs((computer.reported.seconds or 0.0) / before - 1) < 2 * NOISE:
            raise Violation("flap", f"{computer.name} reported noise as a change of speed")
        self._measured = self.lan.now

    def cooldown(self, computer: Computer) -> None:
        """Record that a load has failed, or that the machine is ready to retry."""
        failed = bool(computer.state.failures)
        self._event("failed loads" if failed else "retries", f"{computer.name} {'cannot' if failed else 'may'} load")
        self._expect_response(self.lan.now, "an event")

    def loads(self, seconds: float) -> None:
        """Record that a machine has started to download and load layers."""
        self._loading = max(self._loading, seconds)

    def interrupts(self, computer: Computer) -> None:
        """Check that only an outage makes a machine unload layers under a response, even if that would resume."""
        if self._request and self._request.started and not computer.state.default.urgent:
            raise Violation("mid-answer", f"{computer.name} unloaded its model during a response")

    def before_roles(self, computer: Computer) -> float:
        """Randomly start a request just before a node changes roles, usually if the node holds layers.

        Returns the seconds by which to delay the role change.
        """
        if (
            self._response_due is not None
            or not self._request_checked
            or self.rng.random() > (0.8 if computer.loaded_layers else 0.1)
        ):
            return 0.0
        quorum = self.rng.random() < 0.3 and self.lan.now > self._last_event_at + GRACE and len(self._reachable()) >= 3
        if self._send_request(3, quorum, 0.7, computer.name) is None:
            return 0.0
        self.outcome.counts["answers across a change"] += 1
        return 1.0

    def took_roles(self, computer: Computer, before: Span | None) -> None:
        """Record that a node runs with different layers, or that a head has restarted."""
        self._switched, restarted = (
            self.lan.now,
            before == computer.loaded_layers and self.lan.head(computer.name) is not None,
        )
        self.outcome.counts["heads started anew"] += restarted
        text = "starts anew" if restarted else f"runs with {_describe_layers(computer.loaded_layers)}"
        self.outcome.lines.append((self.site.now, f"{computer.name} {text}"))
        answered = (
            self._response_due is None and self._request is not None and self._request.began >= self._last_event_at
        )
        if before is not None and answered:
            self._expect_response(self.lan.now, "a change")

    def asked(self, at: float) -> bool:
        """Return whether the latest request was in progress at time `at`."""
        return self._request is not None and self._request.began <= at < self._request.ended

    def _observed(self, node: SimNode, event: Any) -> None:
        self._checker.observed(node, event)
        if self.lan.head(node.name) is not None and self._has_stale_view(self.site.computers[node.name]):
            self.site.computers[node.name].wake()

    def _has_stale_view(self, head: Computer) -> bool:
        """Return whether the head's group of stages may have changed since its Reconciler last observed it."""
        seen = head.reconciler.observed.head if head.reconciler.observed else None
        return seen is None or not seen.complete or not self.lan.serves(head.name)

    # ------------------------------------------------------------ requests

    def _reachable(self) -> list[Machine]:
        """Return the machines that the client can reach."""
        return [each.reported for each in self.site.computers.values() if self.lan.reaches(CLIENT, each.name)]

    def _expect_response(self, since: float, after: str) -> bool:
        """If the machines can hold the model, keep sending requests until one succeeds, and return True."""
        capacities = {
            name: ModelCapacity() if each.state.failures else each.room for name, each in self.site.computers.items()
        }
        if not can_hold([replace(each, room=capacities[each.id]) for each in self._reachable()], LAYERS):
            return False
        self._response_due = since, after
        self.site.later(0.0, self._retry, self._response_due)
        return True

    def _retry(self, due: tuple[float, str]) -> None:
        """Retry until the response that is due arrives. Raises Violation once the recovery timeout has passed."""
        if due is not self._response_due:
            return
        if self.lan.now > due[0] + RECOVERY_TIMEOUT_S + self._loading:
            raise Violation(
                "answers",
                f"the cluster did not recover: it served no request within {RECOVERY_TIMEOUT_S:g} s "
                f"(plus {self._loading:.0f} s to load the model) after {due[1]}",
            )
        if self._request_checked:
            self._send_request(2, False, STEP_S)
        self.site.later(RETRY_INTERVAL_S, self._retry, due)

    def _send_request(self, tokens: int, quorum: bool, forward: float, at: str = "") -> RequestDriver | None:
        """Send a request to a machine that serves the model, preferably ``at``. Return None if there is none."""
        lan = self.lan
        linked = [name_of(up.peer.node_id) for up in lan.nodes[CLIENT].machine.links.values()]
        leaders = [name for name in linked if lan.reaches(CLIENT, name) and lan.serves(name)]
        if not leaders or lan.now < self._switched + 4 * STEP_S:
            return None
        lan.forward, self._request_checked, self._sessions = forward, False, self._sessions + 1
        self._was_stable = lan.now > max(
            self._last_event_at + PEER_TIMEOUT_S + PROPAGATION_S, self._switched + MAX_RECONNECT_S
        )
        leader = at if at in leaders else self.rng.choice(leaders)
        self._request = start_request(lan, self._checker, self._sessions, leader, tokens, quorum)
        self._wake_all()
        return self._request

    def _check_request(self) -> None:
        """Check the current request for interruptions and stalls, and record the recovery time once it completes."""
        request, now = self._request, self.lan.now
        assert request is not None
        if request.failure_reason and request.started and self._was_stable and self._last_event_at < request.began:
            raise Violation(
                "mid-answer", f"a response was interrupted though no machine had failed: {request.failure_reason}"
            )
        if request.quorum and now > max(request.began, self._last_event_at) + RECOVERY_TIMEOUT_S:
            raise Violation(
                "survives",
                "a replicated (`quorum`) response must survive failures, "
                f"but stalled at {request.tokens} tokens for {RECOVERY_TIMEOUT_S:g} s",
            )
        if not request.done:
            return
        self._request_checked = True
        self._wake_all()
        if not request.complete:
            self.outcome.lines.append((self.site.now, f"no answer: {request.failure_reason}"))
            return
        for computer in self.site.computers.values():
            computer.measure()
        self._note("answers", f"an answer of {request.tokens} tokens{' under quorum' if request.quorum else ''}")
        if self._response_due is not None and (request.began >= self._response_due[0] or request.quorum):
            (since, after), self._response_due, longest = self._response_due, None, self.outcome.longest
            longest[f"after {after}"] = max(longest.get(f"after {after}", 0.0), now - since)
            longest["without loading"] = max(longest.get("without loading", 0.0), now - since - self._loading)

    def _note(self, kind: str, text: str) -> None:
        self.outcome.counts[kind] += 1
        self.outcome.lines.append((self.site.now, text))


def _describe_layers(layers: Span | None) -> str:
    return (
        "nothing"
        if layers is None
        else "the model"
        if layers == ALL_LAYERS
        else f"layers {layers[0]} to {layers[1] - 1}"
    )
