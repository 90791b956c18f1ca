"""Split an LLVM module into units that are compiled and cached separately.

Matrix products and attention are most of the code of a forward pass, but depend on few of a model's dimensions. As
separate units, they are compiled once for all models and blocks that use them.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from llvmlite import ir

_SYMBOL = re.compile(r'@"([^"]+)"')


def compile_separately(function: ir.Function) -> None:
    """Give an internal function its own unit. It cannot be inlined, and may refer only to internal, constant data."""
    function.is_separate = True


def split(module: ir.Module) -> list[str]:
    """Return the IR of each unit, starting with that of the public functions. Each has a copy of its helpers."""
    texts = {name: str(value) for name, value in module.globals.items()}
    public = [each.name for each in module.functions if not each.is_declaration and each.linkage != "internal"]
    definitions = {}
    for function in module.functions:
        if getattr(function, "is_separate", False):
            name = function.name
            definitions[name] = texts[name].replace("define internal ", "define ", 1)
            texts[name] = str(ir.Function(ir.Module(), function.function_type, name))
    units = [_reachable(texts, public)]
    units += [_reachable(texts | {name: text}, [name]) for name, text in definitions.items()]
    header = "\n".join([f'target triple = "{module.triple}"', *map(str, module.metadata)])
    return [f"{header}\n{unit}" for unit in units]


def _reachable(texts: dict[str, str], roots: Sequence[str]) -> str:
    """Return the IR of `roots` and of all that they refer to, in an order that the rest of the module cannot change."""
    found: dict[str, str] = {}
    pending = list(roots)
    while pending:
        name = pending.pop()
        if name not in found:
            found[name] = texts[name]
            pending += _SYMBOL.findall(texts[name])
    return "\n".join(found.values())
