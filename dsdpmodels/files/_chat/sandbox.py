"""The jinja2 sandbox for chat templates: the helpers that transformers provides, plus limits on steps and output."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from typing import Any

STEPS = 1_000_000
"""Maximum loop iterations and function calls per conversation, which take about a second."""
MAX_CHARACTERS = 1 << 26
"""Maximum characters in a rendered conversation."""
COUNTER_VARIABLE, LOOP_FILTER = "count of steps", "steps of a loop"
"""Internal variable and filter names. They contain spaces, so templates cannot refer to them."""


class Steps:
    """The step counter for rendering one conversation."""

    def __init__(self) -> None:
        self._done = 0

    def another(self) -> None:
        """Count one step. Raises TemplateError if the limit is exceeded."""
        from jinja2 import TemplateError

        self._done += 1
        if self._done > STEPS:
            raise TemplateError(f"rendering the template takes over {STEPS:,} steps")


class Counted:
    """A wrapper for a loop's iterable that counts each iteration as a step."""

    def __init__(self, items: Any, steps: Steps) -> None:
        self._items, self._steps = items, steps

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[Any]:
        for item in self._items:
            self._steps.another()
            yield item


class Dict:
    """A restricted replacement for `dict` that exposes no other Python objects."""

    def __call__(self, *pairs: Any, **kwargs: Any) -> dict[Any, Any]:
        return dict(*pairs, **kwargs)

    def fromkeys(self, keys: Any, value: Any = None) -> dict[Any, Any]:
        return dict.fromkeys(keys, value)


class Program:
    """A compiled template."""

    def __init__(self, source: str) -> None:
        """Raises jinja2.TemplateError."""
        from jinja2 import nodes

        environment = _environment()
        tree = environment.parse(source)
        pieces = [node.data for node in tree.find_all(nodes.TemplateData)]
        pieces += [node.value for node in tree.find_all(nodes.Const) if isinstance(node.value, str)]
        self.literals = "\0".join(pieces)
        """All string literals in the template, separated by NUL characters."""
        for loop in tree.find_all(nodes.For):
            loop.iter = nodes.Filter(loop.iter, LOOP_FILTER, [], [], None, None, lineno=loop.lineno)
        self._template = environment.from_string(tree)

    def run(self, steps: Steps, variables: Mapping[str, Any]) -> str:
        """Render the template. It is untrusted code, so it may raise any exception."""
        from jinja2 import TemplateError

        pieces, size = [], 0
        for piece in self._template.generate({**variables, COUNTER_VARIABLE: steps}):
            pieces.append(piece)
            size += len(piece)
            if size > MAX_CHARACTERS:
                raise TemplateError(f"the template writes over {MAX_CHARACTERS:,} characters")
        return "".join(pieces)


def _environment() -> Any:
    """Create the sandbox, with loop controls, `generation`, strftime_now, raise_exception, dict.fromkeys and tojson."""
    from jinja2 import TemplateError, nodes, pass_context
    from jinja2.exceptions import SecurityError
    from jinja2.ext import Extension
    from jinja2.sandbox import ImmutableSandboxedEnvironment
    from jinja2.utils import Namespace

    class Environment(ImmutableSandboxedEnvironment):
        """A sandbox that counts function calls as steps, because recursion can be endless too."""

        def call(__self, __context: Any, __function: Any, *args: Any, **kwargs: Any) -> Any:
            __context.parent[COUNTER_VARIABLE].another()
            return super().call(__context, __function, *args, **kwargs)

    class Generation(Extension):
        """The `generation` block, which marks assistant output for training. Renders its body unchanged."""

        tags = {"generation"}  # noqa: RUF012

        def parse(self, parser: Any) -> nodes.Node:
            line = next(parser.stream).lineno
            return nodes.Scope(parser.parse_statements(("name:endgeneration",), drop_needle=True), lineno=line)

    class Names(Namespace):
        """A namespace that rejects names with a leading underscore, which Python uses internally."""

        def __setitem__(self, name: str, value: Any) -> None:
            if str(name).startswith("_"):
                raise SecurityError(f"a template may not set {name!r}")
            super().__setitem__(name, value)

    def namespace(*pairs: Any, **kwargs: Any) -> Names:
        names = Names()
        for name, value in dict(*pairs, **kwargs).items():
            names[name] = value
        return names

    def refuse(message: str) -> None:
        raise TemplateError(message)

    def counted(context: Any, items: Any) -> Counted:
        return Counted(items, context.parent[COUNTER_VARIABLE])

    environment = Environment(trim_blocks=True, lstrip_blocks=True, extensions=[Generation, "jinja2.ext.loopcontrols"])
    functions: dict[str, Callable[..., Any]] = {
        "raise_exception": refuse,
        "strftime_now": lambda form: datetime.now().strftime(form),
        "namespace": namespace,
        "dict": Dict(),
    }
    environment.globals.update(functions)
    environment.filters |= {"tojson": _to_json, LOOP_FILTER: pass_context(counted)}
    return environment


def _to_json(
    value: Any, ensure_ascii: bool = False, indent: Any = None, separators: Any = None, sort_keys: bool = False
) -> str:
    """Serialize to JSON without the HTML escaping of jinja2's own `tojson`."""
    return json.dumps(value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys)
