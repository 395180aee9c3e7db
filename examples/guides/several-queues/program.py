"""One worker serves two queues, and runs at most two jobs of `avatars` at a time."""

from threading import Thread

from bbq_client.tasks import Tasks

tasks = Tasks()


@tasks.task(queue="invoices")
def send_invoice(number: int) -> str:
    return f"mailed invoice {number}"


@tasks.task(queue="avatars")
def resize_avatar(file: str, width: int) -> str:
    return f"resized {file} to {width} pixels"


with tasks.client:
    # In production, the worker is a process of its own that calls tasks.work directly.
    Thread(target=tasks.work, kwargs={"concurrency": {"avatars": 2}}).start()

    for job in [send_invoice.enqueue(42), resize_avatar.enqueue("ada.png", 64)]:
        print(f"{job.queue}: {job.result()}")
