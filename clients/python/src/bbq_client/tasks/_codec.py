"""A task's arguments and result as JSON; see "Wire format" in docs/reference/tasks.md.

Invariant: an argument reaches the task as it was passed, or the enqueue fails. Only a tuple may become a list.
"""

from __future__ import annotations

import inspect
import json
import typing
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import fields, is_dataclass
from datetime import datetime
from types import SimpleNamespace
from typing import Any

from .. import _json
from ..errors import InvalidArgument, InvalidJson
from ..message import parse_json

Arguments = tuple[list[Any], dict[str, Any]]


def parse_arguments(body: bytes) -> Arguments:
    """Raises InvalidJson if the body is not in the wire format."""
    call = parse_json("body", body, object) if body else {}
    if isinstance(call, dict) and (not call or "args" in call or "kwargs" in call):
        args, kwargs = call.get("args"), call.get("kwargs")
        if (args is None or isinstance(args, list)) and (kwargs is None or isinstance(kwargs, dict)):
            return args or [], kwargs or {}
    raise InvalidJson(
        'the body of a task must be empty, or look like {"args": [7], "kwargs": {"name": "Ada"}}'
    )


class Codec:
    """Converts the values of one function, guided by its annotations."""

    def __init__(self, name: str, function: Callable[..., Any]) -> None:
        # A decorator may supply arguments itself, so calls are checked against the outermost signature.
        self._name, self._signature = name, inspect.signature(function, follow_wrapped=False)
        annotated = inspect.signature(function)
        self._result = _resolve(annotated.return_annotation, function)
        self._positional: list[tuple[str, Any]] = []
        self._named: dict[str, Any] = {}
        self._more_positional: tuple[str, Any] = ("args", Any)
        self._more_named: Any = Any
        for key, parameter in annotated.parameters.items():
            kind = _resolve(parameter.annotation, function)
            if parameter.kind is parameter.VAR_POSITIONAL:
                self._more_positional = key, kind
            elif parameter.kind is parameter.VAR_KEYWORD:
                self._more_named = kind
            else:
                self._named[key] = kind
                if parameter.kind is not parameter.KEYWORD_ONLY:
                    self._positional.append((key, kind))

    def encode(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
        try:
            self._signature.bind(*args, **kwargs)
            body = _json.encode({"args": args, "kwargs": kwargs} if kwargs else {"args": args})
            _check_unchanged((args, kwargs), self.convert(*parse_arguments(body)))
        except (ValueError, TypeError, RecursionError) as error:
            raise InvalidArgument(
                f"bad arguments for task {self._name}: {error}; nothing was stored"
            ) from error
        return body

    def convert(self, args: list[Any], kwargs: dict[str, Any]) -> Arguments:
        """Converts in place. Raises ValueError if an argument does not fit its annotation."""
        for index, value in enumerate(args):
            key, kind = self._positional[index] if index < len(self._positional) else self._more_positional
            if type(value) is not kind:
                args[index] = _convert(value, kind, key)
        for key, value in kwargs.items():
            kwargs[key] = _convert(value, self._named.get(key, self._more_named), key)
        return args, kwargs

    def decode_result(self, result: bytes) -> Any:
        """Raises ValueError if it is not JSON."""
        value = json.loads(result) if result else None
        # The work is done, so a wrong annotation must not hide its result.
        with suppress(ValueError):
            return _convert(value, self._result, "result")
        return value


def _resolve(annotation: object, function: Callable[..., Any]) -> Any:
    """Any, if there is no annotation or it cannot be evaluated, as with an import under TYPE_CHECKING."""
    if annotation is not inspect.Parameter.empty:
        with suppress(Exception):
            holder = SimpleNamespace(__annotations__={"value": annotation})
            return typing.get_type_hints(holder, getattr(inspect.unwrap(function), "__globals__", {}))[
                "value"
            ]
    return Any


def _convert(value: Any, kind: Any, name: str) -> Any:
    if kind is Any or type(value) is kind:
        return value
    try:
        return _json.convert(value, kind, name)
    except (TypeError, NameError):
        # An annotation such as `Iterable[int]` names no conversion.
        return value


def _check_unchanged(sent: Any, received: Any) -> None:
    if sent == received:
        return
    if isinstance(sent, list | tuple) and isinstance(received, list | tuple):
        for pair in zip(sent, received):
            _check_unchanged(*pair)
    elif isinstance(sent, dict) and isinstance(received, dict):
        for key, value in sent.items():
            if key not in received:
                raise ValueError(f"the key {key!r} would not arrive; use a str, or name it in the annotation")
            _check_unchanged(value, received[key])
    elif type(sent) is not type(received):
        raise ValueError(
            f"a {type(sent).__name__} is not JSON, and would arrive as a {type(received).__name__}; "
            "convert it, or annotate the parameter with its type and no other"
        )
    elif is_dataclass(sent):
        for field in fields(sent):
            before, after = getattr(sent, field.name, None), getattr(received, field.name, None)
            if not field.init and before != after:
                raise ValueError(f"the field {field.name} would lose its value, because it has init=False")
            _check_unchanged(before, after)
    elif hasattr(sent, "model_dump"):
        # Field by field, because equality also covers private attributes.
        _check_unchanged(dict(sent), dict(received))
    elif not isinstance(sent, datetime):
        # A datetime in an hour that summer time repeats is unequal to the same instant with a fixed offset.
        raise ValueError(f"a {type(sent).__name__} would arrive with another value; pass plain JSON instead")
