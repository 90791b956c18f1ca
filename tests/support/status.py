"""Read `dsdp status` in tests whose nodes share their cores with each other and with other tests."""

import json

from reference_nodes.display.overview import Overview


def summary_without_timing(output):
    """Return the headline and problems for the output of `dsdp status --json`, except busy machines and slow links."""
    nodes = json.loads(output)["nodes"]
    for node in nodes:
        for verifier in (node.get("leader") or {}).get("verifiers", ()):
            verifier.update(busy=False, slow_link=False)
        (node.get("verifier") or {}).pop("slow_links", None)
    return "\n".join(Overview(nodes).lines())
