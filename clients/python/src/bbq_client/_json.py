"""Converts between JSON bodies and Python values, guided by type annotations.

Dataclasses and pydantic models are objects. Dates and times (ISO 8601), UUIDs, paths and decimals are strings, and
an enum is its value. pydantic is recognized by its methods, and never imported.

Invariants:
- A body that does not fit raises ValueError, and an unsupported annotation raises TypeError.
- A number is never rounded, and a key that is not a string is sent only where an annotation restores it.
"""

from __future__ import annotations

import dataclasses
import json
import math
import re
import typing
from collections.abc import Mapping, Sequence
from datetime import date, datetime, time
from decimal import Decimal, InvalidOperation
from enum import Enum
from functools import lru_cache
from pathlib import Path
from types import GenericAlias, NoneType, UnionType
from typing import Any, NoReturn
from uuid import UUID

from . import _numbers

CONTENT_TYPE = {"content-type": "application/json"}
_SCALARS = (str, int, float, bool, NoneType)
# A float holds every number of 15 digits, unless its exponent has three.
_LONG_NUMBER = re.compile(r"[\d.]{16}|E[-+]\d{3}")


class UnsupportedAnnotation(TypeError):
    """No conversion to this type is known."""


def encode(value: object) -> bytes:
    """Encodes a value that has no annotation. Raises like `dump`, and ValueError if a key would change."""
    body = dump(value)
    _check_keys(value)
    return body


def dump(value: object) -> bytes:
    """Raises ValueError, TypeError or RecursionError for a value that JSON cannot represent.

    The caller must check the keys, as `check_unchanged` does.
    """
    return _ENCODER.encode(value).encode()


def _check_keys(value: Any) -> None:
    if isinstance(value, dict):
        for key, member in value.items():
            if not isinstance(key, str):
                raise ValueError(_key_problem(key))
            if type(member) not in _SCALARS:
                _check_keys(member)
    elif isinstance(value, list | tuple):
        for item in value:
            if type(item) not in _SCALARS:
                _check_keys(item)
    elif (fields := _fields_of(value)) is not None:
        try:
            _check_keys(fields)
        except ValueError:
            # The annotations of its fields may restore the keys.
            check_unchanged(value, decode(dump(value), type(value)))


def _fields_of(value: Any) -> dict[str, Any] | None:
    """The fields of a dataclass or a pydantic model. None for any other value."""
    if hasattr(value, "model_dump"):
        return dict(vars(value))
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    return None


def _key_problem(key: object) -> str:
    return f"the key {key!r} would not arrive; use a str, or name its type in an annotation"


def _simplify(value: Any) -> object:
    if not isinstance(value, type):
        if hasattr(value, "model_dump"):
            return value.model_dump(mode="json", by_alias=True)
        if dataclasses.is_dataclass(value):
            return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, time) and value.tzinfo is not None and value.utcoffset() is None:
        raise ValueError(f"a time in {value.tzinfo} has no offset without a date; send a datetime")
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, UUID | Path) or (isinstance(value, Decimal) and value.is_finite()):
        return str(value)
    if isinstance(value, Enum):
        return value.value
    raise TypeError(f"JSON cannot represent this {type(value).__name__}")


def decode(body: bytes, kind: Any) -> Any:
    # `JSONDecoder.decode` skips whitespace with regular expressions, which takes as long as a small body.
    text = body.decode().removeprefix("\ufeff").strip(" \t\n\r")
    # A hook for integers is slow, and only `-0` needs it.
    value, end = (_SIGNED_ZERO_DECODER if "-0" in text else _DECODER).raw_decode(text)
    if end < len(text):
        raise json.JSONDecodeError("Extra data", text, end)
    return value if kind is object else convert(value, kind, "$")


def _reject(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is not JSON")


# With options, `json.dumps` and `json.loads` would build these again for each call.
_ENCODER = json.JSONEncoder(default=_simplify, allow_nan=False, ensure_ascii=False, separators=(",", ":"))
_DECODER = json.JSONDecoder(parse_constant=_reject, parse_float=_numbers.parse_fraction)
_SIGNED_ZERO_DECODER = json.JSONDecoder(
    parse_constant=_reject, parse_float=_numbers.parse_fraction, parse_int=_numbers.parse_integer
)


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
        return _convert_model(value, kind, path)
    if dataclasses.is_dataclass(origin) or typing.is_typeddict(origin):
        return _convert_object(_expect(value, dict, path), origin, path)
    if isinstance(origin, type) and issubclass(origin, tuple) and hasattr(origin, "_fields"):
        hints = typing.get_type_hints(origin)
        required = len(origin._fields) - len(getattr(origin, "_field_defaults", ()))
        value = without_surplus_zeros(_expect(value, list, path), len(origin._fields))
        names = origin._fields[: max(len(value), required)]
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
            _convert_key(key, key_kind, path): convert(item, item_kind, f"{path}.{key}")
            for key, item in _expect(value, dict, path).items()
        }
    return _convert_scalar(value, NoneType if kind is None else kind, path)


def is_zero(value: Any) -> bool:
    """Whether a worker ignores this parsed value in an unknown field; see docs/reference/tasks.md."""
    if isinstance(value, dict):
        return all(map(is_zero, value.values()))
    # The string is the zero of Go's `time.Time`.
    return not value or value == "0001-01-01T00:00:00Z"


def without_surplus_zeros(items: list[Any], count: int) -> list[Any]:
    """The first `count` items if all others are zero, or else all items."""
    return items[:count] if all(map(is_zero, items[count:])) else items


def _convert_key(key: str, kind: Any, path: str) -> Any:
    if kind is not int:
        return convert(key, kind, path)
    # Otherwise "07" would replace "7".
    if str(int(key)) != key:
        raise ValueError(f"the key {key!r} of {path} must be written as {int(key)}")
    return int(key)


def _convert_model(value: Any, kind: Any, path: str) -> Any:
    # pydantic reads all digits of a Decimal only from a string.
    text = json.dumps(value, default=str)
    model = kind.model_validate_json(text)
    if _LONG_NUMBER.search(text):
        _check_numbers(value, model.model_dump(mode="python", by_alias=True), path)
    return model


def _check_numbers(sent: Any, dumped: Any, path: str) -> None:
    """Raises ValueError if pydantic has rounded a number of the JSON value `sent`, or left it a string."""
    if isinstance(sent, dict) and isinstance(dumped, dict):
        for key, member in dumped.items():
            _check_numbers(sent.get(str(key)), member, f"{path}.{key}")
    elif isinstance(sent, list) and isinstance(dumped, list | tuple):
        for index, pair in enumerate(zip(sent, dumped)):
            _check_numbers(*pair, f"{path}[{index}]")
    elif type(sent) in (int, Decimal) and isinstance(dumped, float):
        _convert_scalar(sent, float, path)
    elif isinstance(sent, Decimal) and dumped == str(sent):
        raise ValueError(f"{path} has more digits than a float holds; annotate it as a Decimal")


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
    if kind is float and type(value) in (int, Decimal):
        if (number := _numbers.to_float(value)) is None:
            raise ValueError(f"a float cannot hold {path}; annotate it as an int or a Decimal")
        return number
    # JavaScript's arithmetic on integers can yield -0.
    if kind is int and type(value) is float and value == 0 and math.copysign(1, value) < 0:
        return 0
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


def check_unchanged(sent: Any, received: Any) -> None:
    """Raises ValueError unless `received`, which was read from the JSON of `sent`, is the same value."""
    if sent == received:
        return
    if isinstance(sent, list | tuple) and isinstance(received, list | tuple):
        for pair in zip(sent, received):
            check_unchanged(*pair)
    elif isinstance(sent, dict) and isinstance(received, dict):
        for key, value in sent.items():
            if key not in received:
                raise ValueError(_key_problem(key))
            check_unchanged(value, received[key])
    elif type(sent) is not type(received):
        raise ValueError(
            f"a {type(sent).__name__} is not JSON, and would arrive as a {type(received).__name__}; "
            "convert it, or annotate it with its type and no other, imported outside TYPE_CHECKING"
        )
    elif dataclasses.is_dataclass(sent):
        for field in dataclasses.fields(sent):
            before, after = getattr(sent, field.name, None), getattr(received, field.name, None)
            if not field.init and before != after:
                raise ValueError(f"the field {field.name} would lose its value, because it has init=False")
            check_unchanged(before, after)
    elif hasattr(sent, "model_dump"):
        # Field by field, because equality also covers private attributes.
        check_unchanged(dict(sent), dict(received))
    elif not isinstance(sent, datetime):
        # A datetime in an hour that summer time repeats is unequal to the same instant with a fixed offset.
        raise ValueError(f"a {type(sent).__name__} would arrive with another value; pass plain JSON instead")
