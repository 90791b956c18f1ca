"""Generate JSON values from the request types of the official clients."""

from __future__ import annotations

import types
from collections.abc import Mapping
from functools import cache
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

from pydantic import BaseModel
from typing_extensions import is_typeddict


@cache
def fields_of(kind: Any) -> dict[str, tuple[Any, bool]]:
    """Return the type of each field, and whether it is required."""
    if not is_typeddict(kind):
        return {each.alias or name: (each.annotation, each.is_required()) for name, each in kind.model_fields.items()}
    return {name: (hint, "Required[" in str(kind.__annotations__[name])) for name, hint in get_type_hints(kind).items()}


def variants(kind: Any) -> list[Any]:
    """Return minimal values of a type that together use each of its fields, alternatives and literals."""
    origin = get_origin(kind)
    arguments = [each for each in get_args(kind) if each is not type(None)]
    if is_typeddict(kind) or isinstance(kind, type(BaseModel)):
        return _objects(kind)
    if origin is Literal:
        return arguments
    if origin is Annotated:
        return variants(arguments[0])
    if origin in (Union, types.UnionType):
        return [value for each in arguments for value in variants(each)]
    if origin in (dict, Mapping):
        return [{"type": "object"}]
    if origin is not None:
        return [[value] for value in variants(arguments[0])]
    return {bool: [True, False], int: [2], float: [0.5]}.get(kind, ["abc"])


@cache
def _objects(kind: Any) -> list[dict[str, Any]]:
    fields = fields_of(kind)
    base = {name: variants(hint)[0] for name, (hint, required) in fields.items() if required}
    others = [base | {name: value} for name, (hint, _) in fields.items() for value in variants(hint)]
    return [base, *(each for each in others if each != base)]
