"""The cluster as an object: :func:`connect`, then :meth:`Cluster.stream`."""

from __future__ import annotations

import os
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Literal
from weakref import WeakSet

from dsdproto.registry import MAX_FOLLOWERS
from dsdproto.sampling.adjust import parameters_from_floats
from dsdproto.sampling.parameters import SamplingParameters
from reference_nodes.config import asking_config
from reference_nodes.embedded.answer import Answer
from reference_nodes.embedded.mailbox import in_thread
from reference_nodes.embedded.thread import NodeThread
from reference_nodes.errors import UsageError
from reference_nodes.node import NodeConfig
from reference_nodes.paths import asking_name
from reference_nodes.paths import home as usual_home
from reference_nodes.text.calls import Wanted
from reference_nodes.text.parsing import TOOL_NAME
from reference_nodes.text.request import DRAFTERS, FOLLOWERS, Request, Tool
from reference_nodes.text.shapes import json_shape, schema_of
from reference_nodes.trust import load_identity

LEADER_SECONDS = 10.0
MOST_DRAFTERS = (1 << 16) - 1

Message = Mapping[str, str]
"""``role`` (system, user, assistant) and ``content``"""


class Cluster:
    """A connection to a cluster, opened when it is first needed or by ``with`` or ``async with``.

    Made by :func:`connect`. Any number of answers may be read at once, from any threads.
    """

    def __init__(
        self,
        peers: Sequence[str],
        model: str | None,
        home: Path,
        name: str,
        interfaces: Sequence[str],
        mdns: bool,
        wait: float,
    ) -> None:
        self._peers, self._model, self._home, self._name = tuple(peers), model, home, name
        self._interfaces, self._mdns, self._wait = tuple(interfaces), mdns, wait
        self._unopened()

    def _unopened(self) -> None:
        self._opening = threading.Lock()
        self._thread: NodeThread | None = None
        _ALL.add(self)

    def __reduce__(self) -> tuple[object, ...]:
        """In another process it connects anew."""
        where = (self._peers, self._model, self._home, self._name, self._interfaces, self._mdns, self._wait)
        return Cluster, where

    def stream(
        self,
        prompt: str | Sequence[Message],
        *,
        system: str | None = None,
        max_tokens: int | None = None,
        temperature: float = 0.0,
        top_p: float = 1.0,
        top_k: int = 0,
        seed: int | None = None,
        stop: str | Sequence[str] = (),
        raw: bool = False,
        drafts: bool = True,
        quorum: bool | Literal["auto"] = False,
        model: str | None = None,
        min_p: float = 0.0,
        frequency_penalty: float = 0.0,
        presence_penalty: float = 0.0,
        repetition_penalty: float = 1.0,
        repetition_window: int | None = None,
        logit_bias: Mapping[int, float] | None = None,
        schema: Any = None,
        receipt: bool = False,
        drafters: int = DRAFTERS,
        followers: int = FOLLOWERS,
        tools: Sequence[Mapping[str, Any]] = (),
        must_call: bool = False,
        thinking: bool | None = None,
    ) -> Answer:
        """Ask for an answer, to be read with ``for`` or ``async for``.

        :param prompt: a question, or a whole conversation: ``[{"role": "user", "content": "Hi"}, ...]``.
        :param system: what comes before the conversation.
        :param max_tokens: None: as many as the context holds.
        :param temperature: 0 always takes the likeliest token.
        :param top_p: above 0 and at most 1; ``top_k``: 0 takes all.
        :param seed: the same seed gives the same text; None: another one each time.
        :param stop: strings that end the text and are not part of it.
        :param raw: the prompt as it is, without the model's chat template.
        :param drafts: False leaves the drafters out. The text is the same, later.
        :param quorum: the answer goes on when a machine dies; ``"auto"``: where three voters are connected.
        :param model: where the cluster serves several.
        :param min_p: leaves out tokens that are less likely than this share of the likeliest one.
        :param frequency_penalty: taken from a token's logit for each time that the answer has it, -2 to 2;
            ``presence_penalty``: once, if it has it.
        :param repetition_penalty: 0.25 to 4; above 1 makes tokens of prompt and answer less likely, below 1 more.
        :param repetition_window: latest tokens that this looks at; None: all.
        :param logit_bias: added to logits, -100 to 100, by token id.
        :param schema: a JSON schema, or a class of pydantic: the answer is JSON that fits it.
        :param receipt: have the answer signed; :attr:`Answer.receipt` is then what anybody can check it with.
        :param drafters: most that draft for it.
        :param followers: further verifiers that may read along, so that it goes on at once when its own is lost; 0: no
            other machine gets the text for that, or to help with its prefill.
        :param tools: functions that the model may call, each with ``name``, ``description`` and a JSON schema of its
            ``parameters``; see :attr:`Answer.calls`. ``must_call``: the answer is calls that fit their schemas.
        :param thinking: whether a model that can do without thinks first; None: as its chat template has it.

        Raises :class:`dsdp.Error` for arguments that make no sense; the rest comes out of the iteration.
        """
        stops = (stop,) if isinstance(stop, str) else tuple(stop)
        if not all(stops):
            raise UsageError("a stop string is empty")
        for name, count, most in (("drafters", drafters, MOST_DRAFTERS), ("followers", followers, MAX_FOLLOWERS)):
            if type(count) is not int or not 0 <= count <= most:
                raise UsageError(f"{name} = {count!r}: must be a whole number in 0..{most}")
        messages: tuple[Message, ...] = ()
        if not raw:
            given = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else list(prompt)
            messages = (*([] if system is None else [{"role": "system", "content": system}]), *given)
        elif system is not None or not isinstance(prompt, str):
            raise UsageError("a raw prompt is one text, without a system prompt: the model gets it as it is")
        if (must_call and not tools) or (tools and raw):
            raise UsageError("a call needs `tools`, and those need a conversation: a raw prompt has no place for them")
        request = Request(
            model=model,
            messages=messages,
            prompt=prompt if raw and isinstance(prompt, str) else "",
            max_tokens=max_tokens,
            sampling=SamplingParameters.from_floats(temperature, top_k, top_p),
            seed=seed,
            stop=stops,
            stream=True,
            include_usage=False,
            drafts=drafts,
            quorum=quorum,
            parameters=parameters_from_floats(
                frequency=frequency_penalty,
                presence=presence_penalty,
                repetition=repetition_penalty,
                window=repetition_window,
                min_p=min_p,
                bias=logit_bias,
            ),
            shape=None if schema is None else json_shape(schema_of(schema), "schema"),
            receipt=receipt,
            drafters=drafters,
            followers=followers,
            wait=self._wait,
            tools=tuple(map(_tool, tools)),
            calls=Wanted(must_call),
            variables={} if thinking is None else {"enable_thinking": thinking, "thinking": thinking},
        )
        return self.ask(request)

    def ask(self, request: Request) -> Answer:
        """As :meth:`stream`, for a request that is made already."""
        return Answer(self._open, request)

    def close(self) -> None:
        """End the connection and all answers. Using the cluster again opens it again."""
        with self._opening:
            thread, self._thread = self._thread, None
        if thread is not None:
            thread.close()

    def __enter__(self) -> Cluster:
        self._open()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    async def __aenter__(self) -> Cluster:
        await in_thread(self._open)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await in_thread(self.close)

    def _open(self) -> NodeThread:
        with self._opening:
            if self._thread is None or not self._thread.alive:
                models = () if self._model is None else (self._model,)
                self._thread = NodeThread(self._config, models, self._wait)
            return self._thread

    async def _config(self) -> NodeConfig:
        identity = load_identity(self._home, self._name)
        config, _ = await asking_config(identity, self._peers, self._interfaces, self._mdns)
        return config


_ALL: WeakSet[Cluster] = WeakSet()


def _start_anew() -> None:
    """In a process that was forked off there is no thread of a node, and nobody who would let go of a lock."""
    for cluster in list(_ALL):
        cluster._unopened()


if hasattr(os, "register_at_fork"):  # which Windows has not
    os.register_at_fork(after_in_child=_start_anew)


def _tool(given: Mapping[str, Any]) -> Tool:
    """As chat templates take it, of a function alone or in OpenAI's wrapping. Raises :class:`UsageError`."""
    function = given.get("function", given) if isinstance(given, Mapping) else None
    if not isinstance(function, Mapping) or not TOOL_NAME.fullmatch(str(function.get("name", ""))):
        raise UsageError(
            f"a tool is a mapping whose `name` has 1 to 128 letters, digits and _ . : / -, not {given!r:.80}"
        )
    schema = schema_of(function.get("parameters") or {"type": "object", "properties": {}})
    described = {"name": str(function["name"]), "description": function.get("description") or "", "parameters": schema}
    return {"type": "function", "function": described}


def connect(
    *peers: str,
    model: str | None = None,
    home: str | Path | None = None,
    name: str | None = None,
    interfaces: Sequence[str] = (),
    mdns: bool = True,
    wait: float = LEADER_SECONDS,
) -> Cluster:
    """The cluster that this machine belongs to (``dsdp up``, ``dsdp join``). Connects when it is first used.

    :param peers: ``HOST:PORT`` of nodes; without any, those that this machine's node knows, and those that multicast
        DNS finds.
    :param model: the one to ask where the cluster serves several. A model of the hub is known by its name; of any other
        give a folder with its tokenizer.
    :param home: where identities are kept; None: ``$DSDP_HOME``, or the user's data directory.
    :param name: which identity to use; None: the one for asking.
    :param interfaces: to look for nodes on; by default the usual ones.
    :param mdns: False: multicast DNS is not used.
    :param wait: seconds for a leader to answer.
    """
    base = usual_home() if home is None else Path(home).expanduser().absolute()
    return Cluster(peers, model, base, asking_name(base, name), interfaces, mdns, wait)
