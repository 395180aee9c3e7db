"""The back office's tasks: exports, reminders, the search index and the stocktaking. `bbq-worker office` runs them."""

import time

from bbq_client import Message
from bbq_client.tasks import Tasks, current_job

PAGES = 10

tasks = Tasks()


@tasks.task(queue="exports")
def export() -> dict[str, str]:
    job = current_job()
    for page in range(PAGES):
        job.raise_if_cancelled()
        job.report_progress(f"page {page + 1} of {PAGES}")
        time.sleep(0.3)
    return {"file": f"orders-{job.id}.csv"}


@tasks.task(queue="reminders")
def remind(customer: str) -> None:
    tasks.client.publish("mails", Message.json({"to": customer, "subject": "Your cart is waiting"}))


@tasks.task(queue="search")
def reindex(product: str, name: str) -> None:
    print(f"search: {product} is {name!r}", flush=True)


@tasks.task(queue="stock")
def take_stock() -> None:
    time.sleep(12)
    print(f"stock: counted, as scheduled for {current_job().attributes['bbq-scheduled-at']}", flush=True)
