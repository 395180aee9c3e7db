"""A task's arguments and result as JSON; see "Wire format" in docs/reference/tasks.md.

Invariant: an argument or a result arrives as it was sent, or is not sent. Only a tuple may become a list.
A worker with another version of the task takes the whole call, or none of it. It ignores only an unknown
argument or field whose value is zero.
"""

from __future__ import annotations

import inspect
import re
import sys
import traceback
import typing
from annotationlib import Format
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import fields, is_dataclass
from functools import lru_cache
from types import SimpleNamespace
from typing import Any

from .. import _json
from ..errors import InvalidArgument, InvalidJson
from ..message import parse_json
from ._context import IncompatibleCall

Arguments = tuple[list[Any], dict[str, Any]]

# Holds the position of a parameter that the caller does not know.
_DEFAULT = object()
_SCALARS = frozenset((str, int, float, bool, type(None)))
_UNEXPECTED_KEYWORD = re.compile(r"got an unexpected keyword argument '(\w+)'")


def parse_call(body: bytes) -> tuple[list[Any], dict[str, Any], dict[str, Any]]:
    """Returns `args`, `kwargs` and the whole call. Raises InvalidJson if the body is not in the wire format."""
    call = parse_json("body", body, object) if body else {}
    if isinstance(call, dict) and (not call or "args" in call or "kwargs" in call):
        args, kwargs = call.get("args"), call.get("kwargs")
        if (args is None or isinstance(args, list)) and (kwargs is None or isinstance(kwargs, dict)):
            return args or [], kwargs or {}, call
    raise InvalidJson(
        'the body of a task must be empty, or look like {"args": [7], "kwargs": {"name": "Ada"}}'
    )


def outer_signature(function: Callable[..., Any]) -> inspect.Signature:
    """The signature of the outermost decorator. An annotation may name a class that is not defined yet, or ever."""
    return inspect.signature(function, follow_wrapped=False, annotation_format=Format.FORWARDREF)


class _UnknownField(ValueError):
    def __init__(self, path: str, name: str) -> None:
        super().__init__(f"{path} has no field {name!r}")
        self.name = name


class Codec:
    """Converts the values of one function, guided by its annotations."""

    def __init__(self, name: str, function: Callable[..., Any]) -> None:
        # A decorator may supply arguments itself, so calls are checked against the outermost signature.
        self._name, self._signature = name, outer_signature(function)
        annotated = inspect.signature(function, annotation_format=Format.FORWARDREF)
        self._result = _resolve(annotated.return_annotation, function)
        self._positional: list[tuple[str, Any, inspect.Parameter]] = []
        self._named: dict[str, Any] = {}
        self._more_positional: tuple[str, Any] | None = None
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
                    self._positional.append((key, kind, parameter))
        # None for `(*args, **kwargs)`, which is how a decorator without `functools.wraps` hides the parameters.
        self._names: list[str] | None = [key for key, _, _ in self._positional]
        if not self._named and len(annotated.parameters) == 2:
            self._names = None
        self._undecorated = inspect.unwrap(function)
        # `Signature.bind` would cost more than the rest of a small job.
        self._check_shape = lru_cache(maxsize=64)(self._bind)

    def encode(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
        call: dict[str, object] = {"args": args}
        if kwargs:
            call["kwargs"] = kwargs
        if args and self._names is not None:
            # Another version of the task may have its parameters at other positions.
            call["names"] = self._names
        try:
            if unset := self._unset_fields(args, kwargs):
                call["unset"] = unset
            body = _json.dump(call)
            _json.check_unchanged((args, kwargs), self._convert(*parse_call(body)))
        except (ValueError, TypeError, RecursionError) as error:
            raise InvalidArgument(
                f"bad arguments for task {self._name}: {error}; nothing was stored"
            ) from error
        return body

    def decode(self, body: bytes) -> Arguments:
        """Raises IncompatibleCall, or InvalidJson if the body is not in the wire format."""
        args, kwargs, call = parse_call(body)
        try:
            if isinstance(names := call.get("names"), list) and self._names not in (None, names):
                self._follow_names(args, kwargs, names)
            return self._convert(*self._without_unknown_zeros(args, kwargs), call)
        except (ValueError, TypeError) as error:
            raise self._incompatible(error) from None

    def _without_unknown_zeros(self, args: list[Any], kwargs: dict[str, Any]) -> Arguments:
        with suppress(TypeError):
            self._check_shape(len(args), *kwargs)
            return args, kwargs
        known = self._signature.parameters
        kinds = [parameter.kind for parameter in known.values()]
        if inspect.Parameter.VAR_POSITIONAL not in kinds:
            count = sum(kind <= inspect.Parameter.POSITIONAL_OR_KEYWORD for kind in kinds)
            args = _json.without_surplus_zeros(args, count)
        if inspect.Parameter.VAR_KEYWORD not in kinds:
            kwargs = {key: value for key, value in kwargs.items() if key in known or not _json.is_zero(value)}
        return args, kwargs

    def drop_refused(self, error: TypeError, kwargs: dict[str, Any]) -> bool:
        """Removes an unknown zero from `kwargs` if `error` means that the function behind a decorator refused it.

        Returns whether it did, and raises IncompatibleCall for any other refusal. A decorator may add or remove
        arguments, so only the call itself can tell.
        """
        code = getattr(self._undecorated, "__code__", None)
        if code is None or not str(error).startswith(f"{self._undecorated.__qualname__}() "):
            return False
        if any(frame.f_code is code for frame, _ in traceback.walk_tb(error.__traceback__)):
            return False
        refused = _UNEXPECTED_KEYWORD.search(str(error))
        if refused is None or refused[1] not in kwargs or not _json.is_zero(kwargs[refused[1]]):
            raise self._incompatible(error) from None
        del kwargs[refused[1]]
        return True

    def _incompatible(self, error: Exception) -> IncompatibleCall:
        incompatible = IncompatibleCall(f"this worker's task {self._name!r} cannot take the call: {error}")
        if isinstance(error, _UnknownField):
            incompatible._summary = f"unknown field {error.name!r}"
        elif isinstance(error, TypeError) and (refused := _UNEXPECTED_KEYWORD.search(str(error))):
            incompatible._summary = f"unknown argument {refused[1]!r}"
        return incompatible

    def _bind(self, count: int, *keywords: str) -> None:
        self._signature.bind(*range(count), **dict.fromkeys(keywords))

    def _convert(self, args: list[Any], kwargs: dict[str, Any], call: dict[str, Any]) -> Arguments:
        """Converts in place. Raises TypeError or ValueError if the arguments do not fit the function."""
        self._check_shape(len(args), *kwargs)
        for index, value in enumerate(args):
            if index < len(self._positional):
                key, kind, parameter = self._positional[index]
            else:
                key, kind = self._more_positional or ("args", Any)
            if value is _DEFAULT:
                args[index] = parameter.default
            elif type(value) is not kind:
                args[index] = _convert_whole(value, kind, key)
        for key, value in kwargs.items():
            kwargs[key] = _convert_whole(value, self._named.get(key, self._more_named), key)
        if isinstance(unset := call.get("unset"), dict):
            for path, model in self._models(args, kwargs):
                model.model_fields_set.difference_update(unset.get(path, ()))
        return args, kwargs

    def _unset_fields(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, list[str]]:
        """The fields that the caller has left at their defaults, by the path of their pydantic model.

        Their values are sent too, because a default can be the time or a random id. Without this list, a partial
        update with `exclude_unset` would overwrite them all.
        """
        unset = {}
        if "pydantic" in sys.modules:
            for path, model in self._models(args, kwargs):
                if names := type(model).model_fields.keys() - model.model_fields_set:
                    unset[path] = sorted(names)
        return unset

    def _models(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
        names = [key for key, _, _ in self._positional]
        for name, value in (*zip(names, args), ("*", args[len(names) :]), *kwargs.items()):
            # Only an annotation can turn JSON into a model.
            if name not in self._named or self._named[name] is not Any:
                yield from _models_in(value, name)

    def _follow_names(self, args: list[Any], kwargs: dict[str, Any], names: list[Any]) -> None:
        """Moves each argument to its parameter. `names` are the positional parameters of the caller's version."""
        given, rest = dict(zip(names, args)), args[len(names) :]
        for name, (_, _, parameter) in zip(names, self._positional):
            is_renamed = name not in self._named and parameter.name not in names
            if is_renamed and name in given and parameter.default is parameter.empty:
                given[parameter.name] = given.pop(name)
        args.clear()
        for _, _, parameter in self._positional:
            if parameter.name in given:
                args.append(given.pop(parameter.name))
            elif not rest and parameter.kind is not parameter.POSITIONAL_ONLY:
                # The remaining arguments go by keyword.
                break
            elif parameter.default is not parameter.empty:
                args.append(_DEFAULT)
            else:
                raise TypeError(f"missing a required argument: {parameter.name!r}")
        args.extend(rest)
        kwargs.update(given)

    def encode_result(self, value: object) -> bytes:
        """Raises ValueError, TypeError or RecursionError if the value would arrive changed."""
        result = _json.dump(value)
        if (plain := _json.decode(result, object)) != value:
            _json.check_unchanged(value, self._convert_result(plain))
        return result

    def decode_result(self, result: bytes) -> Any:
        """Raises ValueError if it is not JSON."""
        return self._convert_result(_json.decode(result, object) if result else None)

    def _convert_result(self, value: Any) -> Any:
        # The work is done, so a wrong annotation must not hide its result.
        with suppress(ValueError, TypeError):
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
    except (_json.UnsupportedAnnotation, NameError):
        # An annotation such as `Iterable[int]` names no conversion.
        return value


def _models_in(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    """Each pydantic model in `value`, with its path."""
    members: Iterable[tuple[object, Any]]
    if type(value) in _SCALARS or isinstance(value, type):
        return
    if hasattr(value, "model_fields_set"):
        yield path, value
        members = vars(value).items()
    elif is_dataclass(value):
        members = ((field.name, getattr(value, field.name, None)) for field in fields(value))
    elif isinstance(value, dict):
        members = value.items()
    elif isinstance(value, list | tuple):
        members = enumerate(value)
    else:
        return
    for key, member in members:
        if type(member) not in _SCALARS:
            yield from _models_in(member, f"{path}.{key}")


def _convert_whole(value: Any, kind: Any, name: str) -> Any:
    converted = _convert(value, kind, name)
    _check_whole(value, converted, name)
    return converted


def _check_whole(sent: Any, converted: Any, path: str) -> None:
    """Raises ValueError if the conversion has dropped a key of the JSON value `sent` that is not zero."""
    if sent is converted or not isinstance(sent, list | dict):
        return
    if getattr(converted, "__pydantic_root_model__", False):
        _check_whole(sent, converted.root, path)
    elif isinstance(sent, list):
        if isinstance(converted, Sequence):
            for index, (item, result) in enumerate(zip(sent, converted)):
                _check_whole(item, result, f"{path}[{index}]")
        elif isinstance(converted, Set):
            for item in sent:
                if not any(_is_whole(item, result) for result in converted):
                    raise ValueError(f"an item of {path} lacks a field that was sent")
    elif (members := _members(sent, converted)) is not None:
        for key, item in sent.items():
            if key in members:
                _check_whole(item, members[key], f"{path}.{key}")
            elif not _json.is_zero(item):
                raise _UnknownField(path, key)


def _is_whole(sent: Any, converted: Any) -> bool:
    try:
        _check_whole(sent, converted, "")
    except ValueError:
        return False
    return True


def _members(sent: dict[str, Any], converted: Any) -> Mapping[str, Any] | None:
    """The values in `converted`, by the keys that it accepts. None if that is not known."""
    if is_dataclass(converted):
        return {name: getattr(converted, name, None) for name in converted.__dataclass_fields__}
    if hasattr(converted, "model_dump"):
        # The dump adds computed and extra fields, and those of a custom serializer.
        dump = converted.model_dump(mode="json", by_alias=True)
        members = dict.fromkeys(dump) if isinstance(dump, dict) else {}
        for name, field in getattr(type(converted), "model_fields", {}).items():
            choices = getattr(field.validation_alias, "choices", [field.validation_alias])
            for key in (name, *choices):
                if isinstance(key, str):
                    members[key] = getattr(converted, name, None)
        return members
    if not isinstance(converted, Mapping):
        return None
    if converted.keys() <= sent.keys():
        return converted
    # The keys were converted too, for example to integers.
    return dict(zip(sent, converted.values())) if len(sent) == len(converted) else None
