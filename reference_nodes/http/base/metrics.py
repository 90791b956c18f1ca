"""Prometheus metrics for HTTP requests, and for this node and its links.

Names match vLLM's where the meaning is the same, with ``dsdp_`` in place of ``vllm:``. Node metrics are read from the
status document at each scrape; request metrics are recorded when a response ends.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

from prometheus_client import CollectorRegistry, Histogram, generate_latest
from prometheus_client import Counter as Count
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from dsdproto.policy._bounds import forget_departed
from reference_nodes.cluster.status_view import StatusView, short
from reference_nodes.display.speedup import reported_speedup
from reference_nodes.running import Node
from reference_nodes.status import status_document
from reference_nodes.text.models.on_demand import announced_targets
from reference_nodes.text.response.stream import ResponseStream

SECONDS = (0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 20.0, 60.0, 300.0)
TOKENS = tuple(1 << power for power in range(18))


class Metrics:
    """The metrics registry of one node's HTTP server."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._models: dict[str, None] = {}
        """Values of the ``model_name`` label, least recently used first."""
        self._registry = CollectorRegistry()
        self._registry.register(NodeFigures(node))
        by_model: dict[str, Any] = {"labelnames": ["model_name"], "registry": self._registry}
        self._ended = Count(
            "dsdp_request_success",
            "Completed requests, by finish reason.",
            ["model_name", "finished_reason"],
            registry=self._registry,
        )
        self._refused = Count("dsdp_request_refused", "Failed requests, by code.", ["code"], registry=self._registry)
        self._abandoned = Count("dsdp_request_abandoned", "Requests whose client disconnected early.", **by_model)
        self._prompt = Count("dsdp_prompt_tokens", "Prompt tokens.", **by_model)
        self._generated = Count("dsdp_generation_tokens", "Generated tokens.", **by_model)
        self._stalls = Count("dsdp_stalls", "Times that a response had to wait for another leader.", **by_model)
        self._ttft = Histogram(
            "dsdp_time_to_first_token_seconds", "From the request to the first token.", buckets=SECONDS, **by_model
        )
        self._tpot = Histogram(
            "dsdp_request_time_per_output_token_seconds",
            "Mean time per output token of a request, excluding the first token.",
            buckets=SECONDS,
            **by_model,
        )
        self._latency = Histogram(
            "dsdp_e2e_request_latency_seconds", "From the request to the last token.", buckets=SECONDS, **by_model
        )
        self._length = Histogram("dsdp_request_generation_tokens", "Tokens per response.", buckets=TOKENS, **by_model)
        self._prompt_length = Histogram("dsdp_request_prompt_tokens", "Tokens per prompt.", buckets=TOKENS, **by_model)
        counters = (self._ended, self._abandoned, self._prompt, self._generated, self._stalls)
        self._by_model = (*counters, self._ttft, self._tpot, self._latency, self._length, self._prompt_length)

    def text(self) -> bytes:
        """Return all metrics in the Prometheus text format."""
        return generate_latest(self._registry)

    def refused(self, code: str | None) -> None:
        """Count a request that got an error response."""
        self._refused.labels(code or "other").inc()

    def _use_label(self, model: str) -> None:
        """Mark the series of ``model`` as recently used, and drop those of models that left long ago.

        Names come from peers. Each link can announce only a few at a time, which bounds the number of labels.
        """
        self._models.pop(model, None)
        self._models[model] = None
        before = set(self._models)
        forget_departed(self._models, {offer.name for offer in announced_targets(self._node)})
        for name in before - self._models.keys():
            for metric in self._by_model:
                metric.remove_by_labels({"model_name": name})

    def ended(self, answer: ResponseStream) -> None:
        """Record a response that has finished or whose client has disconnected."""
        model, prompt = answer.target.name, len(answer.session.contract.prompt)
        self._use_label(model)
        self._prompt.labels(model).inc(prompt)
        self._generated.labels(model).inc(answer.tokens)
        self._stalls.labels(model).inc(answer.stalls)
        first, last = answer.done.first, answer.done.last
        if answer.tokens:
            self._ttft.labels(model).observe(first)
        if answer.finish is None:
            self._abandoned.labels(model).inc()
            return
        self._ended.labels(model, answer.finish).inc()
        self._latency.labels(model).observe(last)
        self._length.labels(model).observe(answer.tokens)
        self._prompt_length.labels(model).observe(prompt)
        if answer.tokens > 1:
            self._tpot.labels(model).observe((last - first) / (answer.tokens - 1))


class NodeFigures:
    """Prometheus collector that exports the counters in the node's status document."""

    def __init__(self, node: Node) -> None:
        self._node = node

    def collect(self) -> Iterator[Metric]:
        document = status_document(self._node)
        yield _gauge("uptime_seconds", "Seconds since the node started.", document["uptime_s"])
        wire = CounterMetricFamily("dsdp_wire_bytes", "Bytes on all links, TLS included.", labels=["direction"])
        for direction, count in document["wire_bytes"].items():
            wire.add_metric([direction], count)
        yield wire
        links = GaugeMetricFamily("dsdp_link_round_trip_seconds", "Latest round-trip time, by peer.", labels=["node"])
        # A node may have several links, and a series must appear only once.
        rtts_ms = {short(link["node"]): link["rtt_ms"] for link in document["links"] if link["rtt_ms"] is not None}
        for peer, rtt_ms in rtts_ms.items():
            links.add_metric([peer], rtt_ms / 1000)
        yield links
        problems = GaugeMetricFamily("dsdp_problem", "1 while this node has a local fault, by code.", labels=["code"])
        for code in self._node.current_problems():
            problems.add_metric([code], 1)
        yield problems
        if (identity := self._node.identity) is not None:
            days = (identity.expires.timestamp() - time.time()) / 86400
            yield _gauge("certificate_days_left", "Days until this node's certificate expires.", round(days, 3))
        if "leader" in document:
            yield from _leader(document["leader"])
        if "verifier" in document:
            yield from _verifier(document["verifier"])


def _leader(leader: dict[str, Any]) -> Iterator[Metric]:
    totals = leader["totals"]
    yield _gauge(
        "num_requests_running", "Sessions that this node leads, of HTTP clients and others.", len(leader["sessions"])
    )
    for kind in ("verifiers", "drafters"):
        text = f"How many {kind} this leader's load would need; add up over leaders, then round up."
        yield _gauge(f"{kind}_needed", text, leader[f"{kind}_needed"])
    counts = {
        "spec_decode_num_drafts": ("Rounds in which draft tokens were verified.", totals["drafts"]),
        "spec_decode_num_draft_tokens": ("Draft tokens received.", totals["drafted"]),
        "spec_decode_num_verified_tokens": ("Draft tokens sent to a verifier.", totals["verified"]),
        "spec_decode_num_accepted_tokens": ("Draft tokens accepted.", totals["accepted"]),
        "rounds": ("Target forward passes, counted once per participating session.", totals["rounds"]),
        "committed_tokens": ("Tokens of all sessions, drafted or not.", totals["tokens"]),
        "takeovers": ("Sessions taken over from another leader.", totals["takeovers"]),
    }
    for name, (text, count) in counts.items():
        yield CounterMetricFamily(f"dsdp_{name}", text, count)
    by_position = CounterMetricFamily(
        "dsdp_spec_decode_num_accepted_tokens_per_pos", "Accepted tokens by draft position.", labels=["position"]
    )
    rounds = {int(length): count for length, count in totals["accepted_per_round"].items()}
    for position in range(max(rounds, default=0)):
        by_position.add_metric([str(position)], sum(count for length, count in rounds.items() if length > position))
    yield by_position
    waste = CounterMetricFamily("dsdp_wasted_draft_tokens", "Unused draft tokens, by cause.", labels=["cause"])
    for cause, count in totals["waste"].items():
        waste.add_metric([cause], count)
    yield waste
    for key in ("drafted", "accepted"):
        family = CounterMetricFamily(
            f"dsdp_drafter_{key}_tokens", f"Tokens {key}, by drafter.", labels=["node", "model"]
        )
        for drafter in totals["drafters"]:
            family.add_metric([short(drafter["node"]), drafter["model"]], drafter[key])
        yield family
    if "audits" in leader:
        yield from _audits(leader["audits"])
    speedup = GaugeMetricFamily(
        "dsdp_estimated_speedup", "Ratio of tokens per second with drafts to without.", labels=["verifier"]
    )
    for pace in leader["paces"]:
        if (value := reported_speedup(StatusView(pace))) is not None:
            speedup.add_metric([short(pace["verifier"])], value)
    yield speedup


def _audits(audits: dict[str, Any]) -> Iterator[Metric]:
    """Yield the audit (spot check) metrics, labeled by the audited verifier."""
    text = "Responses selected for an audit but skipped for lack of capacity."
    yield CounterMetricFamily("dsdp_audits_left_out", text, audits["left_out"])
    texts = {
        "checked": "Responses of this verifier that other verifiers audited.",
        "contradicted": "Audits in which one other verifier chose a different token, with no tie-breaker.",
        "wrong": "Audits in which two other verifiers agreed on a different token than this one.",
    }
    for key, text in texts.items():
        family = GaugeMetricFamily(f"dsdp_audits_{key}", text, labels=["verifier"])
        for verifier in audits["verifiers"]:
            family.add_metric([short(verifier["node"])], verifier[key])
        yield family


def _verifier(verifier: dict[str, Any]) -> Iterator[Metric]:
    yield CounterMetricFamily("dsdp_verifier_forwards", "Forward passes of the target model.", verifier["forwards"])
    yield CounterMetricFamily("dsdp_verifier_rows", "Token positions computed in forward passes.", verifier["rows"])
    yield _gauge("num_requests_waiting", "Sessions waiting for free space in the KV cache.", verifier["waiting"])
    if verifier["cache_usage"] is not None:
        yield _gauge("kv_cache_usage_perc", "Share of the KV cache in use, 0 to 1.", verifier["cache_usage"])


def _gauge(name: str, text: str, value: float) -> GaugeMetricFamily:
    return GaugeMetricFamily(f"dsdp_{name}", text, value)
