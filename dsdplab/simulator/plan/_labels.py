"""Readable axis labels, with units, for swept keys and report metrics."""

from __future__ import annotations

from dsdplab.simulator.plan.results import label

KEYS = {
    "rtt": "round trip (s)",
    "jitter": "jitter each way (s)",
    "bandwidth": "bandwidth (bit/s)",
    "loss": "share of lost segments",
    "rate": "requests per second",
    "think": "time between answer and question (s)",
    "base": "time of a forward (s)",
    "duration": "simulated time (s)",
    "clients": "clients",
    "count": "nodes",
    "window.size": "draft tokens verified in a round",
    "drafting.drafters": "drafters of a session",
    "following.count": "followers of a session",
    "prompt": "prompt (tokens)",
    "output": "answer (tokens)",
    "price": "price of an hour",
}
"""Labels by key, or by a key's last component."""
METRIC_LABELS = {
    "verifiers.load": "load, as a share of capacity",
    "verifiers.utilisation": "share of the time in which verifiers compute",
    "drafters.utilisation": "share of the time in which drafters compute",
    "speedup.throughput": "throughput over that of the target alone",
    "speedup.tpot": "speed-up per token over the target alone",
    "speedup.ttft": "speed-up of the first token over the target alone",
    "speedup.e2e": "speed-up of the answer over the target alone",
    "costs.tokens_per_joule": "tokens per joule",
    "costs.tokens_per_money": "tokens per unit of money",
    "throughput.tokens_per_second": "tokens per second",
    "throughput.requests_per_second": "requests per second",
    "throughput.goodput_tokens_per_second": "tokens per second within the SLO",
    "throughput.goodput_requests_per_second": "requests per second within the SLO",
    "speculation.tokens_per_round": "tokens per round",
    "speculation.acceptance": "share of verified drafts that are accepted",
    "network.bytes_per_token": "bytes per token",
}
LATENCY_LABELS = {
    "ttft": "time to the first token",
    "tpot": "time per further token",
    "itl": "time between two blocks",
    "e2e": "time to the last token",
}


def metric_label(path: str) -> str:
    """Return the axis label for a report metric, with its unit."""
    area, _, rest = path.partition(".")
    name, _, statistic = rest.partition(".")
    if area == "latency" and name in LATENCY_LABELS and statistic != "count":
        return f"{LATENCY_LABELS[name]}, {statistic} (ms)"
    return METRIC_LABELS.get(path) or label(path)
