"""The back office: exports, reminders, the search index and the stocktaking. It needs no database of jobs."""

import time

from bbq_client import Client, Delivery, Message

PAGES = 10


def export(job: Delivery) -> dict[str, str]:
    for page in range(PAGES):
        job.raise_if_cancelled()
        job.report_progress(f"page {page + 1} of {PAGES}")
        time.sleep(0.3)
    return {"file": f"orders-{job.id}.csv"}


def remind(job: Delivery) -> None:
    job.ack_and_publish("mails", Message.json({"to": job.id, "subject": "Your cart is waiting"}))


def reindex(job: Delivery) -> None:
    print(f"search: {job.id} is {job.text()!r}", flush=True)


def take_stock(job: Delivery) -> None:
    time.sleep(12)
    print(f"stock: counted, as scheduled for {job.attributes['bbq-scheduled-at']}", flush=True)


with Client.connect() as client:
    # A run outlasts the interval. Because the message has an id, the times in between are skipped.
    client.ensure_schedule("stocktaking", cron="*/5 * * * * *", queue="stock", message=Message("", id="stocktaking"))
    client.work({"exports": export, "reminders": remind, "search": reindex, "stock": take_stock})
