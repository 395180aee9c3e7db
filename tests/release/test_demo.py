"""Runs the shop of `make demo`, which examples/shop/install has put into target/demo."""

import os
import re
import signal
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

from conftest import BINARY, ROOT
from launcher import eventually


def test_the_shop_survives_its_leader_and_leaves_nothing_behind(shell):
    demo = shell.start(f"cd '{ROOT}/target/demo'; exec venv/bin/python demo.py '{BINARY}'")
    shell.callback(demo.stop, signal.SIGINT)
    eventually("the first mail", lambda: "to alice" in demo.output())
    page, orders = re.findall(r"http://\S+", demo.output())
    fetch = build_opener(ProxyHandler({})).open
    children = Path(f"/proc/{demo.pid}/task/{demo.pid}/children").read_text().split()
    os.kill(int(re.search(r"kill -9 (\d+)", demo.output())[1]), signal.SIGKILL)
    assert fetch(orders, b"zoe").status == 202
    assert b"<title>" in fetch(page).read()
    eventually("the other mails", lambda: all(text in demo.output() for text in ("to zoe", "to bob", "newsletter")))
    assert demo.stop(signal.SIGINT) == 0
    assert len(children) == 6 and not any(Path(f"/proc/{child}").exists() for child in children)
    assert not Path(re.search(r"--profile (\S+)/bbq-data", demo.output())[1]).exists()
