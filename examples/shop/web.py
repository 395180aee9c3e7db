"""The shop's HTTP handler. The body of a POST is the customer's name."""

import sys
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from bbq_client import BbqError, Client, Message


class Orders(BaseHTTPRequestHandler):
    def do_POST(self):
        customer = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode(errors="replace")
        try:
            client.publish("payments", Message.json({"id": str(uuid.uuid4()), "customer": customer}))
        except BbqError as error:
            return self.send_error(503, explain=str(error))
        # The order is now on the disks of a majority of the nodes.
        self.send_response(202)
        self.end_headers()

    def log_request(self, *_):
        pass


with Client.connect() as client:
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Orders).serve_forever()
