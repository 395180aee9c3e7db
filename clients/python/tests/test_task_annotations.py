"""Tasks in a module without `from __future__ import annotations`, whose annotations Python evaluates late."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, TypedDict
lazy from uuid import UUID

from bbq_client import JobContext, Tasks
from bbq_client.testing import AsyncRecordingDelivery, run_inline

if TYPE_CHECKING:
    from decimal import Context


def test_an_import_under_type_checking_does_not_affect_the_other_parameters() -> None:
    tasks = Tasks("shop")

    @tasks.task
    def describe(id: UUID, context: Context | None, others: list[Context]) -> tuple[str, Context | None]:
        return id.hex, context

    with run_inline(tasks):
        assert list(describe.enqueue(UUID(int=10), None, []).result()) == [f"{10:032x}", None]


def test_a_periodic_task_and_its_hook_may_name_classes_that_are_defined_later() -> None:
    tasks = Tasks("shop")

    def alert(job: JobContext, error: Later | BaseException) -> None:
        pass

    @tasks.task(cron="0 3 * * *", on_failure=alert)
    def count(value: Later | None = None) -> int:
        return value.number if value else 0

    @dataclass
    class Later:
        number: int

    with run_inline(tasks):
        assert count.enqueue(Later(7)).result() == 7


def test_a_union_decodes_although_another_member_names_an_import_under_type_checking() -> None:
    class Rounding(TypedDict):
        context: Context

    @dataclass
    class Amount:
        cents: int

    body: object = AsyncRecordingDelivery(b'{"cents": 7}').json(Rounding | Amount)
    assert body == Amount(7)
