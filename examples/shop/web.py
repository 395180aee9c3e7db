"""The shop's HTTP handler. README.md lists its requests."""

import json
import sys
import uuid
from datetime import datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from bbq_client import BbqError, InvalidArgument, Message, MessageNotFound
from office import export, reindex, remind, tasks

TASKS_BY_PATH = {"exports": export, "reminders": remind}


def answer(method: str, path: list[str], body: str) -> tuple[int, object]:
    # When `publish` or `enqueue` returns, the message is on the disks of a majority of the nodes.
    match method, *path:
        case "POST", "orders":
            tasks.client.publish("payments", Message.json({"id": str(uuid.uuid4()), "customer": body}))
            return 202, {}
        case "POST", "exports":
            return 202, {"id": export.enqueue().id}
        case "PUT", "reminders", customer:
            remind.using(id=customer, deliver_at=datetime.fromisoformat(body), replace=True).enqueue(customer)
            return 202, {}
        case "PUT", "products", product:
            # The newest edit takes the place of one that is waiting.
            reindex.using(id=product, replace=True).enqueue(product, body)
            return 202, {}
        case "GET", "exports" | "reminders" as name, id:
            status = TASKS_BY_PATH[name].job(id).status()
            return 200, {
                "state": status.state,
                "due": status.ready_at and status.ready_at.isoformat(),
                "progress": status.progress.decode(),
                "result": status.result_json() if status.result else None,
            }
        case "DELETE", "exports" | "reminders" as name, id:
            return 200, {"cancel": TASKS_BY_PATH[name].job(id).cancel().result}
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


ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Shop).serve_forever()
