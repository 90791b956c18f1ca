"""``dsdp bench elastic``: autoscaling of verifiers, driven by the leader's metric."""

from __future__ import annotations

import argparse
import sys
from typing import Any

from dsdplab.cli._report import print_report
from reference_nodes.cli.options import add_command, add_json, count
from reference_nodes.cli.runner import run_trio


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "elastic",
        run,
        "autoscaling: reaction time to a fourfold load increase",
        "Raise the load fourfold, then lower it again. An autoscaler reads dsdp_verifiers_needed from the leader, "
        "starts verifiers that join with a fleet token and are discovered through DNS, and drains them with SIGTERM. "
        "Each node is a process; the target is the test model with simulated latency. Reports time per token, how soon "
        "it returns to within 1.3 times its low-load value, and the number of verifiers over time. Needs Linux, "
        "dnsmasq and namespaces, which give it a private network and resolver. Exit code 1 if a stream fails or "
        "differs from the target's output without drafts.",
        "dsdp bench elastic --json\ndsdp bench elastic --max-tokens 4000     long sessions, which have to move",
    )
    parser.add_argument(
        "--device",
        default="60,6,6",
        metavar="MS,MS,MS",
        help="simulated milliseconds per forward pass, per additional row and per prompt token (default: %(default)s)",
    )
    parser.add_argument(
        "--users", type=count(1, 17), default=3, metavar="N", help="concurrent users at low load (default: %(default)s)"
    )
    parser.add_argument(
        "--max-tokens",
        type=count(2, 16_000),
        default=200,
        metavar="N",
        help="maximum tokens per response; each has between N/2 and N (default: %(default)s)",
    )
    phases = (
        ("quiet", 16, "seconds of low load before the increase"),
        ("high", 60, "seconds of fourfold load"),
        ("after", 30, "seconds of low load after the decrease"),
    )
    for name, default, text in phases:
        parser.add_argument(
            f"--{name}", type=count(4), default=default, metavar="SECONDS", help=f"{text} (default: %(default)s)"
        )
    parser.add_argument("--seed", type=count(0), default=1, metavar="S", help="seed for the prompts (default: 1)")
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench._elastic import bench_elastic, elastic_text
    from dsdplab.bench._private_dns import namespace_run_dir, run_inside
    from dsdpmodels._testmodel.latency import Device
    from reference_nodes.cli.demo_command import log_directory

    Device.parse(args.device)
    folder = namespace_run_dir()
    if folder is None:
        return run_inside([sys.executable, "-m", "reference_nodes.cli.main", *args.command_line])
    with log_directory(None) as logs:
        report = run_trio(bench_elastic, args, folder, logs)
    print_report(args, report, elastic_text)
    return 1 if any(report[key] for key in ("lost", "repeated", "changed", "failures")) else 0
