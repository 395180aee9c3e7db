"""A Flask application that publishes each order to the queue `orders`.

    gunicorn --preload --workers 2 app:app

It connects by BBQ_URL, BBQ_TOKEN and BBQ_CA_FILE. Each of gunicorn's workers gets a connection of its own.
"""

import atexit

from bbq_client import BbqError, Client, Message
from flask import Flask, request

app = Flask(__name__)
# While the server is unreachable, a request fails after 5 s instead of blocking its worker for 30 s.
client = Client.connect().with_deadline(5)
atexit.register(client.close)


@app.get("/healthz")
def health():
    return "ok"


@app.post("/orders")
def create_order():
    order = request.get_json(force=True)
    if not isinstance(order, dict) or not isinstance(order.get("id"), int):
        return {"error": 'expected {"id": NUMBER}'}, 400
    # Returns once the server has stored the message.
    published = client.publish("orders", Message.json({"id": order["id"]}))
    return {"sequence": published.sequence}, 202


@app.errorhandler(BbqError)
def not_confirmed(error):
    app.logger.error("cannot publish: %s", error)
    return {"error": "the order was not confirmed"}, 503
