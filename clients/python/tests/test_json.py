"""JSON bodies: what can be published, and how a body is checked against a type."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from datetime import UTC, datetime, time
from decimal import Decimal
from enum import Enum
from typing import Any, Literal, NotRequired, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
from bbq_client import InvalidArgument, InvalidJson, Message
from bbq_client.jobs import encode_progress
from bbq_client.testing import AsyncRecordingDelivery as Received


class Size(Enum):
    LARGE = "L"


class Note(TypedDict):
    text: str
    author: NotRequired[str]


@dataclass
class Item:
    size: Size
    price: Decimal
    weight: float = 0


@dataclass
class Order:
    id: UUID
    at: datetime
    items: list[Item]
    counts: dict[int, tuple[str, bool]] = field(default_factory=dict)
    state: Literal["new", "paid"] = "new"
    note: Note | None = None


class Model:
    """Has the methods by which a pydantic model is recognized."""

    def __init__(self, id: int) -> None:
        self.id = id

    def model_dump(self, mode: str, by_alias: bool) -> dict[str, int]:
        return {"id": self.id}

    @classmethod
    def model_validate_json(cls, text: str) -> Model:
        return cls(int(json.loads(text)["id"]))


def test_typed_values_arrive_equal() -> None:
    items = [Item(Size.LARGE, Decimal("1.10"), 2)]
    order = Order(UUID(int=1), datetime.now(UTC), items, {1: ("🍖", True)}, "paid", {"text": "x"})
    assert Received(Message.json(order)).json(Order) == order
    assert Received(Message.json([Model(7)])).json(list[Model])[0].id == 7


def test_options_and_attributes_are_kept() -> None:
    message = Message.json(None, priority=9, attributes={"a": "b"})
    assert message == Message(b"null", {"content-type": "application/json", "a": "b"}, priority=9)


def test_unknown_keys_are_ignored() -> None:
    assert Received('{"size":"L","price":1,"new":0}').json(Item) == Item(Size.LARGE, Decimal(1))


def test_what_is_not_json_cannot_be_published() -> None:
    cycle: list[Any] = []
    cycle.append(cycle)
    for value in (float("nan"), {"a": float("inf")}, cycle, {1}, b"", "\ud800", Item, object()):
        with pytest.raises(InvalidArgument, match="not JSON.*nothing was stored"):
            Message.json(value)


@pytest.mark.parametrize(
    ("body", "kind", "error"),
    [
        (b"", object, "Expecting value"),
        (b" 1 2\n", object, "Extra data"),
        (b"\xff", object, "utf-8"),
        (b"NaN", object, "NaN is not JSON"),
        (b"[" * 100_000, object, "the body is not valid JSON"),
        (b"true", int, "must be int, not bool"),
        (b"[]", Item, "must be dict, not list"),
        (b'{"size":"L"}', Item, r"\$.price is missing"),
        (b'[{"size":"L","price":"x"}]', list[Item], r"\$\[0\].price is not a valid Decimal"),
        (b'["a"]', tuple[str, bool], "must have 2 items"),
        (b'{"id":"x"}', Model, "invalid literal"),
    ],
    ids=lambda value: repr(value)[:20],
)
def test_a_body_that_does_not_fit_is_a_permanent_failure(body: bytes, kind: object, error: str) -> None:
    with pytest.raises(InvalidJson, match=error):
        Received(body).json(kind)


def test_an_unsupported_type_is_not_blamed_on_the_message() -> None:
    with pytest.raises(TypeError, match="cannot decode JSON as"):
        Received("1").json(complex)


def test_a_key_that_is_no_string_is_sent_only_where_an_annotation_restores_it() -> None:
    @dataclass
    class Loose:
        counts: dict[Any, int]

    for value in ({7: 19}, [{"a": {None: 1}}], Loose({7: 19})):
        with pytest.raises(InvalidArgument, match="would not arrive"):
            Message.json(value)
        with pytest.raises(InvalidArgument, match="would not arrive"):
            encode_progress(value)
    with pytest.raises(InvalidJson, match="must be written as 7"):
        Received('{"7":1,"07":2}').json(dict[int, int])


def test_a_time_is_sent_only_with_its_zone() -> None:
    assert Message.json(time(9, tzinfo=UTC)).body == b'"09:00:00+00:00"'
    with pytest.raises(InvalidArgument, match="send a datetime"):
        Message.json(time(9, tzinfo=ZoneInfo("Europe/Berlin")))


def test_a_body_from_a_file_may_have_a_byte_order_mark() -> None:
    assert Received('\ufeff{"a": 1}\r\n').json() == {"a": 1}


@pytest.mark.parametrize("number", ["99999999999999.99", "9007199254740993", "1e999", "1e-999"])
def test_a_number_that_no_float_holds_is_never_rounded(number: str) -> None:
    assert Received(number).json() == Received(number).json(Decimal) == Decimal(number)
    with pytest.raises(InvalidJson, match="a float cannot hold"):
        Received(number).json(float)

    def field_of(kind: Any) -> Any:
        model: Any = pydantic.create_model("Reading", values=(list[kind], ...))
        return Received(f'{{"values":[{number}]}}').json(model).values[0]

    assert field_of(Decimal) == Decimal(number)
    with pytest.raises(InvalidJson, match=r"values\[0\]"):
        field_of(float)


def test_minus_zero_keeps_its_sign_unless_it_is_an_integer() -> None:
    assert repr(Received("[-0,-0,-0]").json(tuple[Any, float, int])) == "(-0.0, -0.0, 0)"
