"""The options of ``dsdp up`` and ``dsdp serve`` that set defaults for HTTP requests."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from reference_nodes.text.prompt.node_defaults import NodeDefaults

DEFAULT_OPTIONS = ("default-sampling", "default-reasoning", "no-recommended-sampling")


def add_default_options(group: argparse._ArgumentGroup) -> None:
    group.add_argument(
        "--default-sampling",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="value for requests that omit this field, as in temperature=0.6,top_k=20; can be repeated (default: as "
        "the model recommends)",
    )
    group.add_argument(
        "--no-recommended-sampling",
        action="store_true",
        help="use each API's own sampling defaults instead of the model's recommendation",
    )
    group.add_argument(
        "--default-reasoning",
        metavar="SETTING",
        help="reasoning for requests that set none: on, off, an effort such as low, or a budget in tokens (default: "
        "as in the model's chat template)",
    )


def given_default_option(args: argparse.Namespace) -> str | None:
    """Return one of these options that is set, for an error message, or None."""
    return next((f"--{name}" for name in DEFAULT_OPTIONS if getattr(args, name.replace("-", "_"), None)), None)


def defaults_of(args: argparse.Namespace) -> NodeDefaults:
    """Raises ConfigError for an invalid value."""
    from reference_nodes.text.prompt.node_defaults import NodeDefaults, parse_reasoning, parse_sampling

    return NodeDefaults(
        parse_sampling(getattr(args, "default_sampling", ())),
        parse_reasoning(getattr(args, "default_reasoning", None)),
        recommended=not getattr(args, "no_recommended_sampling", False),
    )
