"""``dsdp chat``: a conversation with the cluster's model."""

from __future__ import annotations

import argparse
import re
import shutil
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from io import BufferedReader
from typing import TYPE_CHECKING, Any, cast

from dsdpmodels.files._text import read_lines
from dsdproto.registry import MAX_RETENTION_S
from reference_nodes.cli.chat_input import FENCE, question, starts_literally
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.details import with_details
from reference_nodes.cli.options import add_command, home_of, sampling_of, was_given
from reference_nodes.cli.output import Painter, WholeAnswer
from reference_nodes.cli.request_options import add_request_options, images_of, request_of
from reference_nodes.cli.response_display import report_cutoff
from reference_nodes.cli.runner import run_trio
from reference_nodes.display.overview import share_text
from reference_nodes.display.progress import say
from reference_nodes.errors import UsageError
from reference_nodes.local.text_files import typed

if TYPE_CHECKING:
    from reference_nodes.embedded import Answer, Cluster
    from reference_nodes.text.request import Request

COMMAND = re.compile(r"/([a-z]+|\?)")
HELP = f"""\
commands:
/help, /?       show this help
/model NAME     continue with another model; omit NAME to list the models
/temperature T  set the sampling temperature; 0 is greedy
/system TEXT    set the system prompt; omit TEXT to clear it
/think on|off|N turn reasoning on or off, or limit it to N tokens
/image FILE     attach an image to the next message; omit FILE to remove it
/again          regenerate the last response
/clear          clear the chat history
/quit           exit (or press Ctrl-D)
{FENCE}             start or end a multi-line message
Alt-Enter       start a new line
Up, Ctrl-R      recall or search earlier messages
Ctrl-C          stop the current response"""


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "chat",
        run,
        COMMANDS["chat"],
        "Chat with the cluster's model. The oldest messages are dropped when the context is full. Words that a "
        "drafter proposed are colored. If stdin is a pipe, each line is one message.",
        'dsdp chat\ndsdp chat "What is a quorum?"\ndsdp chat --system "Answer in one sentence." --temperature 0.8\n'
        "dsdp chat --quiet < questions.txt",
    )
    parser.usage = "%(prog)s [OPTIONS] [QUESTION]"
    parser.add_argument("question", nargs="?", metavar="QUESTION", help="first message to send")
    add_request_options(parser)


def run(args: argparse.Namespace) -> int:
    from reference_nodes.cli.preflight import reject_model_as_prompt, require_running_node
    from reference_nodes.embedded import connect

    sampling_of(args)  # Reject invalid options before connecting.
    reject_model_as_prompt(args, args.question)
    run_trio(require_running_node, args)
    cluster = connect(
        *args.peer,
        model=args.model,
        home=home_of(args),
        name=args.name,
        interfaces=args.interface,
        mdns=not args.no_mdns,
        wait=args.wait,
    )
    chat = Chat(args, cluster)
    with cluster:
        if sys.stdin.isatty() and not args.quiet:
            say("Type /help for commands, or press Ctrl-D to exit.")
        if args.question is not None and not chat.take(typed(args.question, "the question").strip()):
            return 0
        read = _reader(args)
        while (text := question(read)) is not None and chat.take(text):
            continue
    return 1 if chat.unanswered else 0


def _reader(args: argparse.Namespace) -> Callable[[str], str]:
    if not sys.stdin.isatty():
        return _piped()
    if not sys.stdout.isatty():
        return input
    from reference_nodes.cli.line_editor import line_editor

    return line_editor(home_of(args))


def _piped() -> Callable[[str], str]:
    # The writer may wait for a response before it sends its next line.
    questions = read_lines(cast(BufferedReader, sys.stdin.buffer), "stdin")

    def read(prompt: str) -> str:
        for line in questions:
            return line
        raise EOFError

    return read


class Chat:
    """The state of one chat: its history, its system prompt and its slash commands."""

    def __init__(self, args: argparse.Namespace, cluster: Cluster) -> None:
        self._args, self._cluster = args, cluster
        self._painter = Painter()
        self._model: str | None = None
        self._temperature: float | None = None
        self._num_truncated = 0
        self._warnings: list[str] = []
        self._image_detail: str = getattr(args, "image_detail", "auto")
        self._images = images_of(args)
        """Attachments of the next message."""
        self.system = None if args.system is None else typed(args.system, "--system")
        self.messages: list[dict[str, Any]] = []
        self.unanswered = 0
        """Number of messages that failed with an error."""

    def take(self, line: str) -> bool:
        """Handle a message or a slash command. Return whether the chat continues."""
        command, _, rest = line.partition(" ")
        if starts_literally(line) or not COMMAND.fullmatch(command):
            if line:
                self._send(str(line))
            return True
        match command:
            case "/help" | "/?":
                say(HELP)
            case "/model":
                self._set_model(rest.strip())
            case "/temperature":
                self._set_temperature(rest.strip())
            case "/system":
                self.system = rest.strip() or None
            case "/think":
                self._set_reasoning(rest.strip())
            case "/image":
                self._attach(rest.strip())
            case "/clear":
                self._images = []
                self.messages = []
            case "/again" if self.messages:
                self._ask(self.messages[:-1], again=True)
            case "/again":
                say("there is no response to regenerate yet")
            case "/quit" | "/exit" | "/bye":
                return False
            case _:
                say(f"unknown command {command}; type /help for a list, or send it as text in {FENCE}")
                self.unanswered += not sys.stdin.isatty()
        return True

    def _send(self, text: str) -> None:
        from reference_nodes.cli.dropped_images import with_dropped_images
        from reference_nodes.text.image_input import content_of

        try:
            parts = with_dropped_images(text, self._image_detail, sys.stdin.isatty(), "/image FILE")
        except UsageError as error:
            say(str(error))
            self.unanswered += 1
            return
        content = content_of([*self._images, *parts])
        if not isinstance(content, str) and not self._args.quiet:
            say("encoding images...")
        self._images = []  # A rejected image must not fail later messages too.
        self._ask([*self.messages, {"role": "user", "content": content}])

    def _attach(self, text: str) -> None:
        from reference_nodes.cli.dropped_images import split_paths
        from reference_nodes.text.image_input import load_image

        paths, message = split_paths(text)
        try:
            added = [load_image(path, self._image_detail) for path in paths]
        except UsageError as error:
            say(str(error))
            self.unanswered += 1
            return
        self._images = self._images + added if added else []
        if not self._args.quiet:
            say(f"attached to the next message: {', '.join(image.name for image in self._images) or 'nothing'}")
        if message:
            self._send(message)

    def _set_model(self, name: str) -> None:
        from dsdproto.errors import DsdpError

        try:
            thread = self._cluster._open()
            if name:
                self._model = thread.resolve(name)
            else:
                say("\n".join(["available models:", *thread.available_models()]))
            if not (name and self._args.quiet):
                say(f"using {self._model or thread.resolve(None)}")
        except DsdpError as error:
            say(with_details(str(error)))
            self.unanswered += bool(name)

    def _set_temperature(self, value: str) -> None:
        try:
            sampling_of(_with_temperature(self._args, float(value)))
            self._temperature = float(value)
        except UsageError as error:
            say(str(error))
        except ValueError:
            say("use /temperature with a number, such as 0.7")

    def _set_reasoning(self, value: str) -> None:
        if not re.fullmatch("on|off|[0-9]{1,9}", value):
            say("use /think on, /think off, or /think N for at most N reasoning tokens")
            return
        self._args.think = value != "off"
        self._args.think_budget = int(value) if value.isdigit() else None

    def _request(self, messages: Sequence[dict[str, Any]]) -> Request:
        args = self._args
        system = [] if self.system is None else [{"role": "system", "content": self.system}]
        request = request_of(_with_temperature(args, self._temperature), [*system, *messages])
        request = replace(request, model=self._model, retention_s=MAX_RETENTION_S, truncate=True)
        if not sys.stdin.isatty():
            return request
        if not was_given(args, "temperature", "top_p", "top_k", "seed"):
            request = replace(request, chat_defaults=True, seed=None)
        return request

    def _ask(self, messages: Sequence[dict[str, Any]], again: bool = False) -> None:
        from dsdproto.errors import DsdpError
        from reference_nodes.text.parsing import Kind
        from reference_nodes.text.parsing.output_decoder import pieces_of

        request = self._request(messages)
        width = shutil.get_terminal_size().columns if sys.stdout.isatty() else 0
        answer = self._cluster.ask(replace(request, seed=None) if again else request)
        try:
            with WholeAnswer(self._painter, width) as shown:
                try:
                    for parts in answer.parts():
                        shown.think(pieces_of(parts, Kind.THOUGHT))
                        shown.say(pieces_of(parts))
                except KeyboardInterrupt:
                    answer.close()
        except DsdpError as error:
            say(with_details(f"{error} (/clear resets the conversation)" if self.messages else str(error)))
            self.unanswered += 1
            return
        self.messages = [*messages, {"role": "assistant", "content": answer.text}]
        self._report(answer, request)

    def _report(self, answer: Answer, request: Request) -> None:
        usage = answer.usage
        if usage is not None:
            if usage.truncated_messages > self._num_truncated:
                say(f"warning: dropped the first {usage.truncated_messages} messages to fit the context")
            self._num_truncated = usage.truncated_messages
            for warning in answer.warnings:
                if warning not in self._warnings:
                    say(f"warning: {warning}")
            self._warnings = answer.warnings
            if answer.finish == "length":
                report_cutoff(usage.completion_tokens, request.max_tokens, self._args.quiet)
        if sys.stderr.isatty() and not self._args.quiet:
            say(Painter(sys.stderr).dim(_figures(answer)))


def _with_temperature(args: argparse.Namespace, temperature: float | None) -> argparse.Namespace:
    if temperature is None:
        return args
    given = (*getattr(args, "given", ()), "temperature")
    return argparse.Namespace(**vars(args) | {"temperature": temperature, "given": given})


def _figures(answer: Answer) -> str:
    usage = answer.usage
    if usage is None:
        return "stopped"
    tokens = max(usage.completion_tokens, sum(answer.drafted_by.values()))
    shares = [f"{share_text(count / tokens)} by {machine}" for machine, count in answer.drafted_by.items()]
    drafted = f"drafted: {', '.join(shares) or 'nothing'}"
    return f"{drafted}; {usage.completion_tokens} tokens, {usage.tokens_per_second:.0f} tokens/s"
