import time
from threading import Thread

from bbq_client import Client, Delivery, Message


def render(job: Delivery) -> None:
    for _ in range(10_000):
        job.raise_if_cancelled()
        time.sleep(0.1)  # Simulates rendering a frame.


with Client.connect() as client:
    client.ensure_queue("videos")
    # In production, the worker is a process of its own that calls client.work directly.
    Thread(target=client.work, args=("videos", render)).start()

    client.publish("videos", Message("holiday.mp4", id="video-3"))
    for status in client.watch_message("videos", "video-3"):
        if status.state == "running":
            break

    print("the cancellation is", client.cancel_message("videos", "video-3").result)
    print("the job is", client.wait_for_message("videos", "video-3").state)
