"""Models by their names, whatever that takes: what is not on this machine is fetched."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

from .base import ModelError, UnsupportedModel
from .choice import served_by
from .compute import Compute
from .files import hub_layers
from .files._preview import previewed
from .files.gguf_files import Progress
from .files.hub import Look, explained, text_here
from .files.hub_cache import HubName, cache_folder, parse_name
from .files.hub_listing import Listing, chosen
from .files.models_store import (
    PULLABLE,
    Q4,
    ModelFiles,
    judged,
    locate,
    locate_layers,
    locate_some,
    locate_text,
    pull,
    quiet,
)
from .files.scratch import Say, silent
from .room import DEFAULT, check_room, listed, wanted


def obtain(
    name: str,
    progress: Progress = quiet,
    say: Say = silent,
    *,
    text_only: bool = False,
    compute: Compute = DEFAULT,
    option: str = "--model",
    in_part: bool = False,
) -> ModelFiles:
    """The files behind any name that `locate` takes; those of the hub are fetched where they are missing.

    A model that its engine does not serve is refused before it is fetched. So is one for which the memory of this
    machine is too small, where the hub says how large it is.

    :param progress: called with (stage, done, total) while something is fetched.
    :param say: takes lines for people, the first before anything is fetched.
    :param text_only: for those who need the tokenizer alone, as clients and drafters do: no weights are fetched.
    :param compute: what it will be computed with.
    :param option: of the command line, which gave the name: messages say what to write there instead.
    :param in_part: only some of its layers will be loaded: whoever does that looks whether there is memory for them.

    Raises ModelError and UnsupportedModel, which say what to do.
    """
    if text_only:
        return locate_text(name, progress)
    try:
        files = locate(name)
    except (ModelError, UnsupportedModel):
        if not can_be_fetched(name):
            raise
        if not in_part and (some := locate_layers(name)) is not None:  # their headers tell it without the hub
            check_room([wanted(some, name, option, compute)])

        def look(hub: HubName, wanted_files: Sequence[str], listing: Listing) -> None:
            found = listed(hub, wanted_files, listing, name, option, compute)
            if not in_part:
                check_room([found], say)
            else:
                _check_engine(found.files, listing, name)

            def judge(files: ModelFiles) -> None:
                served_by(files, compute)
                if not in_part:  # now with its recurrent state, and with a header's word where the hub had none
                    own = not found.weights and files.kind == "llama"
                    check_room([wanted(files, name, option, compute) if own else replace(found, files=files)])

            judge_download(name, judge)(hub, wanted_files, listing)

        pull(name, progress, say, look)
        files, say = locate(name), silent
    served_by(files, compute)
    if not in_part:
        check_room([wanted(files, name, option, compute)], say)
    return files


def judge_download(name: str, judge: Callable[[ModelFiles], object]) -> Look:
    """For `pull`: before weights are fetched, `judge` gets the model's config.json or GGUF header, and may raise."""

    def look(hub: HubName, files: Sequence[str], listing: Listing) -> None:
        here = cache_folder(hub) / "snapshots" / listing.commit
        # A header cannot be read of a file whose size a mirror does not say.
        if listing.sizes[files[-1]] and not all((here / file).is_file() for file in files):
            with previewed(hub, files[-1], listing) as found:
                judge(_as_named(found, name))

    return look


@contextmanager
def without_weights(name: str, progress: Progress = quiet) -> Iterator[ModelFiles]:
    """A model that :func:`can_be_fetched`, with configuration and tokenizer, for as long as the block takes.

    Raises ModelError and UnsupportedModel.
    """
    whole = name.removesuffix(Q4)
    hub = parse_name(whole)
    with ExitStack() as stack:
        files = None
        if hub is not None and locate_layers(whole) is None and text_here(hub) is None:
            with explained(hub):
                listing, wanted_files = chosen(hub, text_only=True)
                if wanted_files[-1].endswith(".gguf"):
                    files = stack.enter_context(previewed(hub, wanted_files[-1], listing, progress))
        if files is None:
            files = locate_text(whole, progress)
            files = judged(files) if files.kind == "hf" else files
        yield _as_named(files, name)


def _as_named(files: ModelFiles, name: str) -> ModelFiles:
    return replace(files, name=files.name + Q4, options="q4") if name.endswith(Q4) else files


def obtain_layers(
    name: str,
    part: Callable[[ModelFiles], range | None] = lambda files: None,
    progress: Progress = quiet,
    say: Say = silent,
    compute: Compute = DEFAULT,
) -> ModelFiles:
    """The files behind a name, for whoever computes some layers of a target. Where it is a model of the hub that is not
    here, no more is fetched than its headers and the tensors of these layers.

    :param part: chooses the layers, from files of which the headers may be all that is there; None: none yet.

    Whoever calls this looks whether there is memory for them. Raises as :func:`obtain`.
    """
    try:
        files = locate_some(name)
    except (ModelError, UnsupportedModel):
        hub = parse_name(name.removesuffix(Q4)) if can_be_fetched(name) else None

        def look(hub: HubName, wanted_files: Sequence[str], listing: Listing) -> None:
            _check_engine(listed(hub, wanted_files, listing, name, compute=compute).files, listing, name)

        if hub is None or hub_layers.begin(hub, progress, look) is None:
            files = obtain(name, progress, say, compute=compute, in_part=True)
        else:
            files = locate_some(name)
    if (layers := part(files)) is not None and files.path is not None:
        hub_layers.complete(files.path, layers, progress, say)
    return files


def _check_engine(files: ModelFiles, listing: Listing, name: str) -> None:
    """Raise ModelError where the hub says that another engine computes the model: it reads whole files."""
    if listing.architecture and files.refusal:
        raise ModelError(f"{name} can't be fetched by layers, as {files.refusal}: run `dsdp pull {name}` first")


def can_be_fetched(name: str) -> bool:
    """Whether it names a model of the hub, and nothing on this machine."""
    whole = name.removesuffix(Q4)
    return whole in PULLABLE or (parse_name(whole) is not None and not Path(whole).expanduser().exists())
