"""Runs the shop of `make demo`, which examples/shop/install has put into target/demo."""

import json
import os
import re
import signal
import socket
from datetime import datetime, timedelta, timezone
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

from bbq_client import Client
from conftest import BINARY, ROOT
from launcher import HOST, eventually, free_port


def test_the_shop_survives_its_leader_and_leaves_nothing_behind(shell):
    demo = shell.start(f"cd '{ROOT}/target/demo'; exec venv/bin/python demo.py '{BINARY}'")
    shell.callback(demo.stop, signal.SIGINT)
    eventually("the instructions", lambda: "Ctrl+C" in demo.output())
    log = Path(re.search(r"tail -f (\S+)", demo.output())[1]).read_text
    eventually("the first mail", lambda: "to alice" in log())
    page, orders = re.findall(r"http://\S+", demo.output())
    fetch = build_opener(ProxyHandler({})).open
    children = Path(f"/proc/{demo.pid}/task/{demo.pid}/children").read_text().split()
    os.kill(int(re.search(r"kill -9 (\d+)", demo.output())[1]), signal.SIGKILL)
    assert fetch(orders, b"zoe").status == 202
    assert b"<title>" in fetch(page).read()
    eventually("the other mails", lambda: all(text in log() for text in ("to zoe", "to bob", "newsletter")))
    assert demo.output().endswith("Ctrl+C stops everything.\n")
    assert demo.stop(signal.SIGINT) == 0
    assert len(children) == 7 and not any(Path(f"/proc/{child}").exists() for child in children)
    assert not Path(re.search(r"--profile (\S+)/bbq-data", demo.output())[1]).exists()


def test_the_shop_follows_replaces_and_cancels_its_jobs(shell):
    shop, port = ROOT / "examples/shop", free_port()

    def ask(method, path, body=""):
        request = Request(f"http://{HOST}:{port}/{path}", body.encode(), method=method)
        return json.load(build_opener(ProxyHandler({})).open(request))

    def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex((HOST, port)) == 0

    shell.environment["PYTHONDONTWRITEBYTECODE"] = "1"
    shell.serve()
    shell.run(f"bbq apply -f '{shop}/queues.toml'")
    client = shell.enter_context(Client.connect(shell.directory / "bbq-data/client.toml"))
    shell.start(f"exec python '{shop}/web.py' {port}")
    eventually("the shop to listen", is_listening)

    now = datetime.now(timezone.utc)
    next_year = now + timedelta(days=400)
    for customer in ("alice", "bob"):
        ask("PUT", f"reminders/{customer}", next_year.isoformat())
    assert abs(datetime.fromisoformat(ask("GET", "reminders/alice")["due"]) - next_year) < timedelta(hours=1)
    ask("PUT", "reminders/alice", now.isoformat())
    assert ask("DELETE", "reminders/bob") == {"cancel": "cancelled"}
    for name in ("tea", "green tea"):
        ask("PUT", "products/7", name)
    export = f"exports/{ask('POST', 'exports')['id']}"

    office = shell.start(f"PYTHONPATH='{shop}' exec bbq-worker office")
    eventually("a progress", lambda: ask("GET", export)["progress"].startswith("page"))
    assert eventually("the result", lambda: ask("GET", export)["result"])["file"].endswith(".csv")
    assert client.wait_for_message("reminders", "alice", 60).state == "succeeded"
    assert client.wait_for_message("search", "7", 60).state == "succeeded"
    assert re.findall("search: .*", office.output()) == ["search: 7 is 'green tea'"]
    eventually("a skipped stocktaking", lambda: client.get_schedule("stocktaking").skipped)
