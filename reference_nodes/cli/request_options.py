"""Request options that ``dsdp run`` and ``dsdp chat`` share."""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from dsdproto.registry import MAX_FOLLOWERS
from reference_nodes.cli.options import StoreGiven, add_network, add_node, add_sampling, count, sampling_of, seconds

if TYPE_CHECKING:
    from reference_nodes.text.image_input import ImageFile
    from reference_nodes.text.request import Request


def add_request_options(parser: argparse.ArgumentParser) -> None:
    """Add the options for the model, sampling, drafting, failover and finding the cluster."""
    parser.add_argument(
        "--model",
        "-m",
        metavar="MODEL",
        help="model to use; its tokenizer must be available on this machine (default: the cluster's model)",
    )
    parser.add_argument("--system", metavar="TEXT", help="system prompt")
    parser.add_argument(
        "--image", action="append", default=[], metavar="FILE", help="attach an image to the prompt; may be repeated"
    )
    parser.add_argument(
        "--image-detail",
        choices=("auto", "low", "high"),
        default="auto",
        help="low is fastest; auto uses more for images with fine detail, such as screenshots (default: %(default)s)",
    )
    parser.add_argument(
        "--quiet", "-q", action="store_true", help="print only the response, without statistics or notes"
    )
    sampling = parser.add_argument_group(
        "sampling",
        "These defaults are for scripts. A chat on a terminal samples as the model\n"
        "recommends, unless you give --temperature, --top-p, --top-k or --seed.",
    )
    add_sampling(sampling, max_tokens=None)
    sampling.add_argument(
        "--stop",
        action="append",
        default=[],
        type=some_text,
        metavar="TEXT",
        help="stop generating at this string; may be repeated",
    )
    reasoning = parser.add_argument_group("reasoning")
    reasoning.add_argument(
        "--think", action=argparse.BooleanOptionalAction, help="turn reasoning on or off (default: the model's own)"
    )
    reasoning.add_argument(
        "--think-budget",
        type=count(0, 1 << 32),
        metavar="N",
        help="end the reasoning after this many tokens, and answer (default: no limit)",
    )
    cluster = parser.add_argument_group("drafting and failover")
    cluster.add_argument(
        "--drafters",
        type=count(0, 1 << 16),
        default=8,
        metavar="N",
        help="maximum number of drafters; 0 disables speculative decoding (default: %(default)s)",
    )
    cluster.add_argument(
        "--commit",
        choices=("solo", "quorum", "auto"),
        default="solo",
        help="solo: the leader alone commits tokens; quorum: voters store them, so a failover never starts over; "
        "auto: quorum if at least three voters are connected (default: %(default)s)",
    )
    cluster.add_argument(
        "--followers",
        type=count(0, MAX_FOLLOWERS + 1),
        default=1,
        metavar="N",
        help="number of standby verifiers that keep a copy of the KV cache, to take over at once if the verifier "
        "fails or stops; with 0, no other machine sees the text as a standby or to help with its prefill "
        "(default: %(default)s)",
    )
    cluster.add_argument(
        "--patience",
        type=seconds,
        default=30.0,
        metavar="SECONDS",
        help="seconds to wait for the next token after an interruption; four times as long after a lost connection "
        "(default: %(default)s)",
    )
    network = parser.add_argument_group("networking")
    network.add_argument(
        "--wait",
        action=StoreGiven,
        type=seconds,
        default=10.0,
        metavar="SECONDS",
        help="seconds to wait for a leader (default: %(default)s)",
    )
    add_network(network)
    add_node(network, client=True)


def request_of(args: argparse.Namespace, asked: str | Sequence[Mapping[str, Any]]) -> Request:
    """Build a request from messages or a raw prompt, and the parsed request options. Raises UsageError."""
    from reference_nodes.text.prompt.model_defaults import given_in
    from reference_nodes.text.request import Request

    think = getattr(args, "think", None)
    budget = getattr(args, "think_budget", None)
    receipt = getattr(args, "receipt", None) is not None
    return Request(
        model=None,
        messages=() if isinstance(asked, str) else tuple(asked),
        prompt=asked if isinstance(asked, str) else "",
        max_tokens=args.max_tokens,
        sampling=sampling_of(args),
        seed=args.seed,
        stop=tuple(args.stop),
        given=given_in({name: getattr(args, name) for name in getattr(args, "given", ())}),
        stream=True,
        include_usage=False,
        drafts=True,
        quorum="auto" if args.commit == "auto" else args.commit == "quorum",
        shape=getattr(args, "shape", None),
        receipt=receipt,
        variables={} if think is None else {"enable_thinking": think},
        reasoning_budget=budget,
        **{name: value for name, value in vars(args).items() if name in ("drafters", "followers", "wait", "patience")},
    )


def images_of(args: argparse.Namespace) -> list[ImageFile]:
    """Read the files of ``--image``. Raises UsageError."""
    from reference_nodes.text.image_input import load_image

    return [load_image(path, args.image_detail) for path in getattr(args, "image", ())]


def some_text(text: str) -> str:
    """Validate a non-empty string, as an argparse type."""
    if not text:
        raise argparse.ArgumentTypeError("the value must not be empty")
    return text
