"""What people see of an answer of ``dsdp run`` and ``dsdp demo``: the text while it comes, and the figures under it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from reference_nodes._display.overview import share_text
from reference_nodes.cli._details import in_words
from reference_nodes.cli.output import Painter, figures, say
from reference_nodes.plain import plain
from reference_nodes.text.pieces import Piece, Pieces

if TYPE_CHECKING:
    from reference_nodes.node import Node
    from reference_nodes.text.figures import Generation, Stall
    from reference_nodes.text.vocabulary import Vocabulary

STOPPED = "stop_string"
"""How an answer ends at a stop string; other ends have the names of the protocol."""


def tell_stall(stall: Stall) -> None:
    """Say on stderr what happens to a stream that was interrupted."""
    if stall.resumed is None:
        say(f"\nnote: interrupted after {stall.position} tokens: {in_words(stall.reason)}; looking for a way on")
    elif stall.seconds is None:
        who = f"a voter serves the rest, view {stall.view}," if stall.view else "the rest is served"
        say(f"note: {who} after {stall.resumed:.2f} s")
    else:
        say(f"note: the text goes on after {stall.seconds:.2f} s")


class Shower:
    """Turns committed tokens into text, and shows it at once unless ``painter`` is None. For programs that pass it to
    :func:`~reference_nodes.text.generation.generate` as ``show``; ``stream`` and ``say`` do the same.

    :param stops: strings that end the text.
    """

    def __init__(self, vocabulary: Vocabulary, painter: Painter | None, stops: Sequence[str] = ()) -> None:
        self.text = ""
        self._pieces = Pieces(vocabulary.stream(), stops)
        self._painter = painter

    def __call__(self, tokens: tuple[int, ...], origins: bytes) -> None:
        self._out(self._pieces.push(tokens, origins))

    @property
    def stopped(self) -> bool:
        """Whether a stop string has ended the text."""
        return self._pieces.stopped

    @property
    def tokens(self) -> int:
        """How many tokens the text has, up to the stop string's last one."""
        return self._pieces.tokens

    def finish(self) -> None:
        """What was held back because a character was not complete."""
        self._out(self._pieces.finish())

    def _out(self, pieces: Sequence[Piece]) -> None:
        self.text += "".join(text for text, _ in pieces)
        if self._painter is not None:
            self._painter.say(pieces)


def wire_bytes(node: Node, number: int) -> int:
    """Bytes on the wire of one link so far, both directions, TLS records included."""
    link = node.peers.links.get(number)
    return 0 if link is None else link.traffic.wire.received + link.traffic.wire.sent


def document(done: Generation, text: str, delivery: int | None) -> dict[str, Any]:
    """What ``--json`` prints. ``delivery``: bytes on the wire between this client and the leader; None: it was lost."""
    from reference_nodes.text.figures import drafter_list, finish_name, ratio, summary

    return {
        "model": done.model,
        "text": text,
        **({"thought": done.thought} if done.thought else {}),
        "finish": STOPPED if done.stopped else finish_name(done.finish),
        "drafters": drafter_list([done]),
        **summary([done]),
        "cached_tokens": (done.stats and done.stats.cached) or 0,
        "delivery_bytes_per_committed_token": None if delivery is None else ratio(delivery, len(done.tokens)),
        "tokens_per_s": round(done.rate, 3),
        "time_to_first_token_s": round(done.first, 4),
        "seconds": round(done.seconds, 4),
        "token_ids": done.tokens,
        "origins": list(done.origins),
        "profile": done.profile,
        "bit_identical": done.bit_identical,
        "interruptions": [stall.document() for stall in done.stalls],
    }


def summary_text(
    done: Generation, report: dict[str, Any], painter: Painter, machines: Mapping[int, str] | None = None
) -> str:
    """The figures under the text. ``machines``: their names, by the numbers of the drafters."""
    from dsdpmodels.base import NOT_IDENTICAL

    speedup = report.get("speedup_estimated")
    rows = {
        "drafted": _drafted(done, painter, machines or {}),
        "tokens": f"{report['tokens']}, ended by {report['finish']}",
        "speed": f"{done.rate:.1f} tokens/s, first after {1000 * done.first:.0f} ms",
        "beside the target alone": f"{speedup:.1f} times as fast (estimated)" if speedup else "not known yet",
        "guesses": f"{done.drafted} tokens, of which {done.accepted} accepted ({percent(report['acceptance_rate'])})",
        "per round": f"{shown(report['mean_acceptance_length'])} tokens; "
        f"{shown(report['target_forwards_per_token'])} target forwards per token",
        "delivery": f"{shown(report['delivery_bytes_per_committed_token'])} bytes per token between leader and here",
    }
    if not done.drafted:
        del rows["beside the target alone"], rows["guesses"]
    if not report["bit_identical"]:
        rows["with or without drafts"] = NOT_IDENTICAL
    if done.stalls:
        # A voter tells neither who proposed what nor what it cost (clause Q-54).
        rows = {name: text for name, text in rows.items() if name not in ("guesses", "per round", "delivery")}
        stalls = ", ".join(f"{stall.seconds or 0:.2f} s" for stall in done.stalls)
        why = "another node took over" if any(stall.view for stall in done.stalls) else "the link was cut"
        rows["stood still"] = f"{stalls}, while {why}"
    return figures(rows)


def _drafted(done: Generation, painter: Painter, machines: Mapping[int, str]) -> str:
    """How much of the text was drafted, and by whom, each in its colour."""
    shares = {number: count / len(done.tokens) for number, count in done.by_drafter.items() if number}
    parts = []
    for number in sorted(shares, key=lambda number: -shares[number]):
        entry = done.drafters.get(number)
        who = machines.get(number, f"drafter {number}") + (f" with {plain(entry.model)}" if entry else "")
        parts.append(painter.origin(f"{share_text(shares[number])} by {who}", number))
    if not parts:
        return "not known" if done.stalls else "none of the text"
    return f"{'at least ' if done.stalls else ''}{share_text(sum(shares.values()))} of the text: {', '.join(parts)}"


def legend(done: Generation, painter: Painter) -> str:
    """Who proposed how many of the tokens, each in its colour."""
    parts = []
    for number, share in done.by_drafter.items():
        entry = done.drafters.get(number)
        who = "the target itself" if number == 0 else (entry.model if entry else f"drafter {number}")
        parts.append(painter.origin(f"{who} {share}", number))
    return ", ".join(parts) or "nobody"


def percent(share: float | None) -> str:
    return "none" if share is None else f"{100 * share:.0f} %"


def shown(value: float | None) -> str:
    return "-" if value is None else f"{value:.2f}"
