"""Charges each order, and asks for its receipt."""

import logging

from bbq_client import Client, Delivery, Message, Permanent


def charge(job: Delivery) -> None:
    order = job.json()
    print(f"payments: {order['customer']}, attempt {job.attempt}", flush=True)
    # A job can run twice, so a real payment provider would get order["id"] as its idempotency key.
    if order["customer"] == "mallory":
        raise Permanent("the card was declined")
    if order["customer"] == "bob" and job.attempt < 3:
        raise TimeoutError("the bank did not answer")
    job.ack_and_publish("mails", Message.json({"to": order["customer"], "subject": "Your receipt"}))


# The web page shows the failures, with their stack traces.
logging.getLogger("bbq_client").setLevel(logging.ERROR)
with Client.connect() as client:
    client.work("payments", charge)
