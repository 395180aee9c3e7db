"""What a worker does with the jobs and schedules of another version of its application."""

import functools
import secrets
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import InitVar, make_dataclass
from enum import Enum
from types import GenericAlias, SimpleNamespace
from typing import Any, NamedTuple, TypedDict

import pytest
from bbq_client import Client, InvalidArgument, Message, Tasks, proto
from bbq_client._log import Log
from bbq_client.tasks._runner import ThreadRunner
from bbq_client.testing import RecordingDelivery, run_handler
from pydantic import BaseModel, Field, create_model
from servers import server, until

Function = Callable[..., Any]


def deliver(
    sender: Function, receiver: Function, *args: Any, age: int = 0, queue_delay: int = 0, **kwargs: Any
) -> Any:
    """Returns the receiver's value, or else how its job was settled."""
    delivery = RecordingDelivery(Tasks("shop").task(name="task")(sender).message(*args, **kwargs))
    delivery._wire.published_at.FromSeconds(int(time.time()) - age)
    values = []
    tasks = Tasks("shop", middleware=[lambda job, run: values.append(run())])
    tasks.task(name="task", attempts=1)(receiver)
    with closing(ThreadRunner(tasks._definitions, queue_delay, Log(None), print)) as runner:
        outcome = run_handler(runner.handle, delivery)
    return values[0] if values else outcome.kind


@pytest.mark.parametrize(
    ("attempts", "has_hook", "is_last", "previous", "runs"),
    [
        (1, False, False, proto.ATTEMPT_END_NACKED, True),
        (1, False, False, proto.ATTEMPT_END_LOST, False),
        (1, False, False, proto.ATTEMPT_END_UNSPECIFIED, False),
        (None, True, True, proto.ATTEMPT_END_LOST, False),
        (None, True, True, proto.ATTEMPT_END_NACKED, True),
        (None, True, True, proto.ATTEMPT_END_UNSPECIFIED, True),
        (None, True, False, proto.ATTEMPT_END_LOST, True),
        (None, False, True, proto.ATTEMPT_END_LOST, True),
    ],
)
def test_only_a_crash_takes_the_second_attempt_from_a_job(
    attempts: int | None, has_hook: bool, is_last: bool, previous: Any, runs: bool
) -> None:
    tasks, errors = Tasks("shop"), []
    hook = (lambda job, error: errors.append(type(error).__name__)) if has_hook else None
    task = tasks.task(name="task", attempts=attempts, on_failure=hook)(lambda: None)
    delivery = RecordingDelivery(task.message(), attempt=2, last_attempt=is_last)
    delivery._wire.previous_attempt = previous
    with closing(ThreadRunner(tasks._definitions, 0, Log(None), print)) as runner:
        assert run_handler(runner.handle, delivery).kind == ("acked" if runs else "dead_lettered")
    assert errors == (["TaskCrashed"] if has_hook and not runs else [])


def decorated(function: Function) -> Function:
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))


def taking(kind: Any) -> Function:
    def function(value: Any) -> Any:
        return value

    function.__annotations__ = {"value": kind}
    return function


@pytest.mark.parametrize("wrap", [lambda function: function, decorated], ids=["plain", "decorated"])
def test_a_new_parameter_waits_for_a_new_worker_wherever_it_stands(wrap: Function) -> None:
    old = wrap(lambda order, note="": (order, note))
    new = wrap(lambda order, cents=0, note="": (order, cents, note))
    assert deliver(new, old, 7) == (7, "")
    assert deliver(new, old, 7, 100) == deliver(new, old, 7, cents=100) == "snoozed"
    assert deliver(new, old, 7, 100, age=3700) == "dead_lettered"
    assert deliver(new, old, 7, 100, age=3700, queue_delay=3600) == "snoozed"
    assert deliver(old, new, 7, "late") == (7, 0, "late")
    assert deliver(new, wrap(lambda order, note="", **_: note), 7, 100, "late") == "late"


@pytest.mark.parametrize(
    ("sender", "args", "receiver", "expected"),
    [
        ("user, width", (1, 9), "user, quality=0, width=0", {"user": 1, "quality": 0, "width": 9}),
        ("a, cc='', lang='en'", (1, "boss"), "a, lang", "snoozed"),
        ("a, *ids", (1, 5, 6), "a, dry=False, *ids", {"a": 1, "dry": False, "ids": (5, 6)}),
        ("dry=False, *ids", (True, 5), "*ids", "snoozed"),
        ("*ids", (5, 6), "a, *ids", "snoozed"),
        ("lang='en', /", ("de",), "cc='', lang='en', /", {"cc": "", "lang": "de"}),
        ("payer, payee", (1, 2), "payee, payer", {"payer": 1, "payee": 2}),
        ("user", (1,), "user_id", {"user_id": 1}),
        ("*args, **kwargs", (1,), "user", {"user": 1}),
    ],
)
def test_an_argument_reaches_only_its_own_parameter(
    sender: str, args: Any, receiver: str, expected: Any
) -> None:
    assert deliver(eval(f"lambda {sender}: None"), eval(f"lambda {receiver}: locals()"), *args) == expected


ZEROS: list[Any] = [None, False, 0, -0.0, "", [], {}, {"a": {"b": 0}, "c": []}, "0001-01-01T00:00:00Z"]


@pytest.mark.parametrize("wrap", [lambda function: function, decorated], ids=["plain", "decorated"])
def test_a_new_parameter_is_ignored_only_if_it_is_zero(wrap: Function) -> None:
    old = wrap(lambda order, note="none": (order, note))
    new = wrap(lambda order, new=1, note="", *, other=1: None)
    for zero in ZEROS:
        assert (
            deliver(new, old, 7, zero, "", other=zero) == deliver(new, old, 7, new=zero, note="") == (7, "")
        )
    for value in (True, 1, "0", [0], {"a": {"b": 1}}):
        assert deliver(new, old, 7, value) == deliver(new, old, 7, 0, other=value) == "snoozed"


def test_a_zero_is_dropped_only_by_a_worker_and_only_if_nothing_takes_it() -> None:
    def old(order: int) -> int:
        return order

    assert deliver(lambda *args, **kwargs: None, old, 7, None) == 7
    consuming = functools.wraps(old)(
        lambda *args, **kwargs: (kwargs.pop("notify", True), old(*args, **kwargs))
    )
    assert deliver(consuming, consuming, 7, notify=False, new=0) == (False, 7)
    with pytest.raises(InvalidArgument, match="typo"):
        Tasks("shop").task(old).message(7, typo=0)  # type: ignore[call-arg]


def test_a_type_error_of_the_task_itself_is_a_failure() -> None:
    def recursive(depth: int) -> None:
        recursive()  # type: ignore[call-arg]

    assert deliver(recursive, recursive, 1) == "dead_lettered"


class OldTuple(NamedTuple):
    order: int


class NewTuple(NamedTuple):
    order: int
    cents: int = 0


class OldDict(TypedDict):
    order: int


class NewDict(OldDict, total=False):
    cents: int


OldClass = make_dataclass("Refund", [("order", int)])
NewClass = make_dataclass("Refund", [("order", int), ("cents", int, 0)])
OldModel = create_model("Refund", order=(int, ...))
NewModel = create_model("Refund", order=(int, ...), cents=(int, 0))


@pytest.mark.parametrize(
    ("old", "new"), [(OldClass, NewClass), (OldModel, NewModel), (OldTuple, NewTuple), (OldDict, NewDict)]
)
def test_a_new_field_is_dropped_only_if_it_is_zero(old: Any, new: Any) -> None:
    def nested(kind: Any) -> Function:
        return taking(GenericAlias(dict, (int, GenericAlias(list, kind))) | None)

    assert deliver(taking(old), taking(new), old(order=7)) == new(order=7)
    assert deliver(taking(new), taking(old), new(order=7, cents=100)) == "snoozed"
    assert deliver(nested(new), nested(old), {1: [new(order=7, cents=100)]}) == "snoozed"
    assert deliver(nested(new), nested(old), {1: [new(order=7, cents=0)]}) == {1: [old(order=7)]}


@pytest.mark.parametrize("is_model", [False, True], ids=["dataclass", "pydantic"])
def test_a_default_does_not_turn_a_job_into_another_member_of_its_union(is_model: bool) -> None:
    def declare(name: str, **defaults: Any) -> Any:
        if is_model:
            fields: dict[str, Any] = {key: (int, default) for key, default in defaults.items()}
            return create_model(name, order=(int, ...), **fields)
        return make_dataclass(name, [("order", int), *((key, int, each) for key, each in defaults.items())])

    Charge, Refund, Void = declare("Charge", cents=0), declare("Refund", reason=0), declare("Void")
    for sent in (Charge(order=7), Refund(order=7, reason=1), Void(order=7)):
        assert deliver(taking(type(sent)), taking(Charge | Refund | Void), sent) == sent


def test_a_new_field_is_not_dropped_from_the_items_of_a_set() -> None:
    old = make_dataclass("Refund", [("order", int)], frozen=True)
    new = make_dataclass("Refund", [("order", int), ("cents", int, 0)], frozen=True)
    sets: list[Any] = [GenericAlias(set, old), GenericAlias(set, new)]
    Old, New = (create_model("Batch", refunds=(kind, ...)) for kind in sets)
    batch = New(refunds={new(7, 100), new(8)})
    assert deliver(taking(New), taking(New), batch) == batch
    assert deliver(taking(New), taking(Old), batch) == "snoozed"


class Patch(BaseModel):
    name: str | None = None
    mail: str | None = None
    key: str = Field(default_factory=secrets.token_hex)


class Patches(BaseModel):
    by_user: dict[int, list[Patch]]
    note: str = ""


def test_a_model_knows_which_of_its_fields_the_caller_has_set() -> None:
    patches = Patches(by_user={7: [Patch(name="Ada"), Patch(mail=None)]})
    for received in (
        deliver(taking(Patches), taking(Patches), patches),
        deliver(taking(Patches), taking(Patches), value=patches),
    ):
        assert received.model_dump() == patches.model_dump()
        assert received.model_dump(exclude_unset=True) == {"by_user": {7: [{"name": "Ada"}, {"mail": None}]}}


def test_a_field_is_removed_by_way_of_an_init_var() -> None:
    between = make_dataclass("Refund", [("order", int), ("cents", InitVar[int], 0)])
    assert deliver(taking(NewClass), taking(between), NewClass(7, 100)) == between(7)
    assert deliver(taking(between), taking(OldClass), between(7)) == OldClass(7)


def test_a_new_enum_member_waits() -> None:
    Old = Enum("Old", "CARD")
    New = Enum("New", "CARD CASH")
    assert deliver(taking(New), taking(Old), New.CASH) == "snoozed"


def test_workers_ensure_their_schedules_and_delete_others_only_on_request(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    client, queue = server().client, f"q{secrets.token_hex(4)}"
    monkeypatch.setattr(Client, "_work", lambda *arguments, **options: None)

    def start(crons: dict[str, str], run: Callable[[Tasks], None] = Tasks.work) -> dict[str, str]:
        tasks = Tasks(queue)
        tasks.client = client
        for name, cron in crons.items():
            tasks.task(name=name, cron=cron)(lambda: None)
        run(tasks)
        return {each.spec.message.kind: each.spec.cron for each in client.list_schedules(queue)}

    new = {"report": "@daily", "sync": "@yearly", "ж/" * 40: "@yearly"}
    assert start(new) == new
    assert [client.run_schedule(f"{queue}.cron.sync").duplicate for _ in range(2)] == [False, True]
    client.ensure_schedule(f"{queue}.cron.report", cron="@daily", queue=queue, paused=True, missed="skip")
    client.ensure_schedule(f"{queue}.by-hand", cron="@yearly", queue=queue)

    old = {"report": "@weekly"}
    assert start(old) == {**new, **old, "": "@yearly"}
    # The worker logs this warning in the background.
    until(lambda: f"{queue}.cron.sync" in caplog.text)
    assert "by-hand" not in caplog.text
    spec = client.get_schedule(f"{queue}.cron.report").spec
    assert (spec.paused, spec.missed) == (True, proto.MISSED_POLICY_SKIP)
    assert start(old, Tasks.sync_schedules) == {**old, "": "@yearly"}
    assert client.get_message(queue, "cron:sync").state == "cancelled"
    with pytest.raises(InvalidArgument, match="task report has a bad schedule"):
        start({"report": "sometimes"})

    moved = Tasks(f"{queue}-new")
    moved.client = client
    moved.task(name="report", cron="@weekly")(lambda: None)
    moved.sync_schedules()
    assert f"sync with --queue {queue}\n" in caplog.text
    moved.sync_schedules(queue)
    assert [schedule.name for schedule in client.list_schedules(queue)] == [f"{queue}.by-hand"]


def test_waiting_jobs_are_logged_once_a_minute_for_each_kind(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0
    clock = SimpleNamespace(time=time.time, sleep=time.sleep, monotonic=lambda: now)
    monkeypatch.setattr("bbq_client.tasks._runner.time", clock)
    logged = []
    with closing(ThreadRunner({}, 0, Log(None), print)) as runner:
        for now, kind in [(59, "a"), (61, "a"), (61, "b"), (118, "a"), (119, "a")]:
            caplog.clear()
            delivery = RecordingDelivery(Message(b"", kind=kind))
            delivery._wire.published_at.GetCurrentTime()
            run_handler(runner.handle, delivery)
            if "wait up to an hour" in caplog.text:
                logged.append((now, kind))
    assert logged == [(59, "a"), (61, "b"), (119, "a")]
