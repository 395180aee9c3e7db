"""Converts between JSON bodies and Python values, guided by type annotations.

Dataclasses and pydantic models are objects. Dates and times (ISO 8601), UUIDs, paths and decimals are strings, and
an enum is its value. pydantic is recognized by its methods, and never imported.

Invariant: a body that does not fit raises ValueError, and an unsupported annotation raises TypeError.
"""

from __future__ import annotations

import dataclasses
import json
import typing
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime, time
from decimal import Decimal, InvalidOperation
from enum import Enum
from functools import lru_cache
from pathlib import Path
from types import GenericAlias, NoneType, UnionType
from typing import Any, NoReturn
from uuid import UUID

CONTENT_TYPE = {"content-type": "application/json"}
_SCALARS = (str, int, float, bool, NoneType)


class UnsupportedAnnotation(TypeError):
    """No conversion to this type is known."""


def encode(value: object) -> bytes:
    """Raises ValueError, TypeError or RecursionError for a value that JSON cannot represent."""
    return _ENCODER.encode(value).encode()


def _simplify(value: Any) -> object:
    if not isinstance(value, type):
        if hasattr(value, "model_dump"):
            return value.model_dump(mode="json", by_alias=True)
        if dataclasses.is_dataclass(value):
            return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, UUID | Path) or (isinstance(value, Decimal) and value.is_finite()):
        return str(value)
    if isinstance(value, Enum):
        return value.value
    raise TypeError(f"JSON cannot represent this {type(value).__name__}")


def decode(body: bytes, kind: Any) -> Any:
    # `JSONDecoder.decode` skips whitespace with regular expressions, which takes as long as a small body.
    text = body.decode().strip(" \t\n\r")
    value, end = _DECODER.raw_decode(text)
    if end < len(text):
        raise json.JSONDecodeError("Extra data", text, end)
    return value if kind is object else convert(value, kind, "$")


def _reject(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is not JSON")


# With options, `json.dumps` and `json.loads` would build these again for each call.
_ENCODER = json.JSONEncoder(default=_simplify, allow_nan=False, ensure_ascii=False, separators=(",", ":"))
_DECODER = json.JSONDecoder(parse_constant=_reject)


def convert(value: Any, kind: Any, path: str) -> Any:
    """Checks a parsed value against the annotation `kind`. `path` locates the value in errors."""
    # Most values of a large body are of these two sorts, and inspecting an annotation takes longer than all the rest.
    if kind is type(value) and kind in _SCALARS:
        return value
    if (
        type(kind) is type
        and hasattr(kind, "__dataclass_fields__")
        and not hasattr(kind, "model_validate_json")
    ):
        return _convert_object(_expect(value, dict, path), kind, path)
    origin, arguments = typing.get_origin(kind) or kind, typing.get_args(kind)
    if kind is Any or kind is object or isinstance(kind, typing.TypeVar):
        return value
    if origin is typing.Annotated:
        return convert(value, arguments[0], path)
    # A NewType, or an alias of the `type` statement.
    if not isinstance(origin, type) and (alias := getattr(kind, "__supertype__", None) or _aliased(kind)):
        return convert(value, alias, path)
    if origin in (typing.Union, UnionType):
        return _convert_union(value, arguments, path)
    if origin is typing.Literal:
        if not any(value == choice and type(value) is type(choice) for choice in arguments):
            raise ValueError(f"{path} must be one of {', '.join(map(repr, arguments))}")
        return value
    if hasattr(kind, "model_validate_json"):
        return kind.model_validate_json(json.dumps(value))
    if dataclasses.is_dataclass(origin) or typing.is_typeddict(origin):
        return _convert_object(_expect(value, dict, path), origin, path)
    if isinstance(origin, type) and issubclass(origin, tuple) and hasattr(origin, "_fields"):
        hints = typing.get_type_hints(origin)
        required = len(origin._fields) - len(getattr(origin, "_field_defaults", ()))
        names = origin._fields[: max(len(_expect(value, list, path)), required)]
        plain = GenericAlias(tuple, tuple(hints.get(name, Any) for name in names))
        return origin(*convert(value, plain, path))
    if origin in (list, tuple, Sequence):
        items = _expect(value, list, path)
        is_fixed = origin is tuple and bool(arguments) and arguments[-1] is not ...
        kinds = arguments if is_fixed else (arguments[:1] or (Any,)) * len(items)
        if len(kinds) != len(items):
            raise ValueError(f"{path} must have {len(kinds)} items, not {len(items)}")
        items = [convert(item, kinds[index], f"{path}[{index}]") for index, item in enumerate(items)]
        return tuple(items) if origin is tuple else items
    if origin in (dict, Mapping):
        key_kind, item_kind = arguments or (Any, Any)
        return {
            convert(int(key) if key_kind is int else key, key_kind, path): convert(
                item, item_kind, f"{path}.{key}"
            )
            for key, item in _expect(value, dict, path).items()
        }
    return _convert_scalar(value, NoneType if kind is None else kind, path)


def _aliased(kind: object) -> Any:
    return getattr(kind, "__value__", None)


def _convert_union(value: Any, kinds: tuple[Any, ...], path: str) -> Any:
    errors = []
    is_optional = len(kinds) == 2 and NoneType in kinds
    if isinstance(value, dict) and not is_optional:
        kinds = _order_by_fit(kinds, value)
    # An exact match comes first, so that 1 stays an int in `float | int`.
    for kind in sorted(kinds, key=lambda kind: kind is not type(value)):
        try:
            return convert(value, kind, path)
        except ValueError as error:
            errors.append(str(error))
    raise ValueError("; or ".join(errors))


def _order_by_fit(kinds: tuple[Any, ...], value: dict[str, Any]) -> tuple[Any, ...]:
    """Orders the classes among `kinds` by how many keys they would drop, and then by how many they miss.

    A class with defaults also accepts the JSON of other classes. Other kinds keep their positions.
    """
    keys = [_keys_of(kind) for kind in kinds]
    misfits = [
        (len(value.keys() - known), len(known - value.keys()), index)
        for index, known in enumerate(keys)
        if known is not None
    ]
    classes = (kinds[index] for _, _, index in sorted(misfits))
    return tuple(kind if known is None else next(classes) for kind, known in zip(kinds, keys, strict=True))


def _keys_of(kind: Any) -> set[str] | None:
    """The keys in the JSON of a dataclass, a TypedDict or a pydantic model. None for any other kind."""
    origin = typing.get_origin(kind) or kind
    if hasattr(kind, "model_fields"):
        fields = {field.serialization_alias or name for name, field in kind.model_fields.items()}
        return fields | set(kind.model_computed_fields)
    if dataclasses.is_dataclass(origin):
        return {field.name for field in dataclasses.fields(origin)}
    if typing.is_typeddict(origin):
        return {*origin.__required_keys__, *origin.__optional_keys__}
    return None


def _convert_object(value: dict[str, Any], kind: Any, path: str) -> Any:
    """Ignores unknown keys, so that producers can add fields before consumers know them."""
    kinds, required = _fields(kind)
    if missing := sorted(required - value.keys()):
        raise ValueError(f"{path}.{missing[0]} is missing")
    return kind(**{key: convert(value[key], kinds[key], f"{path}.{key}") for key in kinds if key in value})


@lru_cache(maxsize=256)
def _fields(kind: Any) -> tuple[dict[str, Any], set[str]]:
    """The annotation of each field of a dataclass or TypedDict, and the names of the required ones."""
    hints = typing.get_type_hints(kind)
    if typing.is_typeddict(kind):
        # `__required_keys__` overlooks these markers in annotations that are strings.
        marked = typing.get_type_hints(kind, include_extras=True)
        markers = {name: typing.get_origin(hint) for name, hint in marked.items()}
        required = {name for name in kind.__required_keys__ if markers[name] is not typing.NotRequired}
        return hints, required | {name for name in hints if markers[name] is typing.Required}
    fields = [field for field in dataclasses.fields(kind) if field.init]
    required = {field.name for field in fields if field.default is field.default_factory}
    init_only = {name: hint.type for name, hint in hints.items() if isinstance(hint, dataclasses.InitVar)}
    return {field.name: hints[field.name] for field in fields} | init_only, required


def _convert_scalar(value: Any, kind: Any, path: str) -> Any:
    if kind is float and type(value) is int:
        with suppress(OverflowError):
            return float(value)
    if kind in _SCALARS:
        return _expect(value, kind, path)
    try:
        if kind in (datetime, date, time):
            return kind.fromisoformat(_expect(value, str, path))
        if kind is Path:
            return Path(_expect(value, str, path))
        if kind in (UUID, Decimal):
            return kind(str(value))
        if isinstance(kind, type) and issubclass(kind, Enum):
            return kind(value)
    except (ValueError, InvalidOperation):
        raise ValueError(f"{path} is not a valid {kind.__name__}") from None
    raise UnsupportedAnnotation(
        f"cannot decode JSON as {kind!r}; use a dataclass, a pydantic model or built-in types"
    )


def _expect(value: Any, kind: type, path: str) -> Any:
    if type(value) is not kind:
        raise ValueError(f"{path} must be {kind.__name__}, not {type(value).__name__}")
    return value
