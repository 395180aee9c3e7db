"""The shop's HTTP handler. README.md lists its requests."""

import json
import sys
import uuid
from datetime import datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from bbq_client import BbqError, Client, InvalidArgument, Message, MessageNotFound


def answer(method: str, path: list[str], body: str) -> tuple[int, object]:
    # When `publish` returns, the message is on the disks of a majority of the nodes.
    match method, *path:
        case "POST", "orders":
            client.publish("payments", Message.json({"id": str(uuid.uuid4()), "customer": body}))
            return 202, {}
        case "POST", "exports":
            id = uuid.uuid4().hex
            client.publish("exports", Message("", id=id))
            return 202, {"id": id}
        case "PUT", "reminders", customer:
            date = datetime.fromisoformat(body)
            client.publish("reminders", Message("", id=customer, deliver_at=date, replace=True))
            return 202, {}
        case "PUT", "products", product:
            # The newest edit takes the place of one that is waiting.
            client.publish("search", Message(body, id=product, replace=True))
            return 202, {}
        case "GET", "exports" | "reminders" as queue, id:
            status = client.get_message(queue, id)
            return 200, {
                "state": status.state,
                "due": status.ready_at and status.ready_at.isoformat(),
                "progress": status.progress.decode(),
                "result": status.result_json() if status.result else None,
            }
        case "DELETE", "exports" | "reminders" as queue, id:
            return 200, {"cancel": client.cancel_message(queue, id).result}
    return 404, {"error": "there is no such page"}


class Shop(BaseHTTPRequestHandler):
    def respond(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode(errors="replace")
        try:
            code, value = answer(self.command, self.path.strip("/").split("/"), body)
        except MessageNotFound as error:
            code, value = 404, {"error": str(error)}
        except (InvalidArgument, ValueError) as error:
            code, value = 400, {"error": str(error)}
        except BbqError as error:
            code, value = 503, {"error": str(error)}
        self.send_response(code)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(f"{json.dumps(value)}\n".encode())

    do_GET = do_POST = do_PUT = do_DELETE = respond

    def log_request(self, *_):
        pass


with Client.connect() as client:
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Shop).serve_forever()
