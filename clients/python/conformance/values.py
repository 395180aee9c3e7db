"""Answers the requests of clients/conformance/values.md."""

import sys
from collections.abc import Iterator
from datetime import datetime
from decimal import Decimal
from typing import Any

from bbq_client import InvalidArgument, Message, Permanent, Tasks
from bbq_client.message import to_wire
from bbq_client.tasks._context import IncompatibleCall
from bbq_client.testing import AsyncRecordingDelivery

tasks = Tasks("values")


@tasks.task
def takes_any(value: object) -> None: ...


@tasks.task
def takes_int(value: int) -> None: ...


@tasks.task
def takes_float(value: float) -> None: ...


@tasks.task
def takes_time(value: datetime) -> None: ...


TYPES: dict[str, tuple[object, Any]] = {
    "any": (object, takes_any),
    "int": (int, takes_int),
    "float": (float, takes_float),
    "time": (datetime, takes_time),
}


class Absent(Exception):
    """Python has no such type or value."""


def build(words: Iterator[str]) -> Any:
    tag, _, rest = next(words).partition(":")
    match tag:
        case "null":
            return None
        case "bool":
            return rest == "true"
        case "int":
            return int(rest)
        case "float":
            return float(rest)
        case "text":
            return "".join(chr(int(point)) for point in rest.split(",") if point)
        case "time":
            return datetime.fromisoformat(rest)
        case "list":
            return [build(words) for _ in range(int(rest))]
        case "map":
            return {build(words): build(words) for _ in range(int(rest))}
    # A Decimal is sent as a string.
    raise Absent


def describe(value: object) -> str:
    match value:
        case None:
            return "null:"
        case bool() | int() | float() | Decimal():
            return f"{type(value).__name__}:{value}".lower()
        case str():
            return "text:" + ",".join(str(ord(character)) for character in value)
        case datetime():
            return f"time:{value.isoformat()}"
        case list():
            return " ".join([f"list:{len(value)}", *map(describe, value)])
        case dict():
            return " ".join(
                [f"map:{len(value)}", *(describe(part) for item in value.items() for part in item)]
            )
    raise TypeError(type(value))


def answer(verb: str, way: str, type_name: str, *words: str) -> str:
    if type_name not in TYPES:
        raise Absent
    kind, task = TYPES[type_name]
    if verb == "send":
        send = {"argument": task.message, "body": Message.json, "text": Message}[way]
        return to_wire(send(build(iter(words)))).body.hex()
    job = AsyncRecordingDelivery(bytes.fromhex(words[0]))
    if way == "argument":
        (argument,), _ = task._definition.codec.decode(job.body)
        return describe(argument)
    return describe(job.json(kind) if way == "body" else job.text())


for line in sys.stdin:
    try:
        print("ok", answer(*line.rstrip("\n").split(" ")))
    except Absent:
        print("absent")
    except (InvalidArgument, Permanent, IncompatibleCall):
        print("refused")
