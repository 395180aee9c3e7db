"""Runs three nodes and the shop until it is interrupted. `make demo` starts it, with the path of `bbq`."""

import itertools
import json
import os
import secrets
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from pathlib import Path

BBQ, HERE = Path(sys.argv[1]).resolve(), Path(__file__).resolve().parent
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
# These variables could lead the shop to another server.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("BBQ_")}
# The worker imports office.py by its name, from another directory.
ENVIRONMENT["PYTHONPATH"] = str(HERE)


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def start(*command, **options):
    process = subprocess.Popen(command, cwd=directory, env=ENVIRONMENT, start_new_session=True, **options)
    cleanup.enter_context(process)
    cleanup.callback(process.kill)
    return process


def bbq(*arguments):
    done = subprocess.run([BBQ, *arguments], cwd=directory, env=ENVIRONMENT, capture_output=True, text=True)
    return sys.exit(done.stderr) if done.returncode else done.stdout.strip()


def start_nodes():
    """Returns the processes by address. The lowest address founds the cluster, and writes the profile."""
    addresses = set()
    while len(addresses) < 3:
        addresses.add(f"127.0.0.1:{free_port()}")
    secret = Path(directory, "cluster.secret")
    secret.touch(0o600)
    secret.write_text(secrets.token_hex(32))
    flags = ["--log-level=error", "--operations-listen=", "--memory=256MiB"]
    flags += [f"--set=cluster.peers=[{','.join(addresses)}]", f"--set=cluster.secret_file={secret}"]
    nodes = {
        address: start(
            BBQ, "serve", *flags, f"--data-dir={data}", f"--listen={address}", stdout=subprocess.PIPE
        )
        for address, data in zip(sorted(addresses), ["bbq-data", "node-a", "node-b"])
    }
    if not all(node.stdout.readline() for node in nodes.values()):
        sys.exit("a node did not start")
    return nodes


def stop(*_):
    for number in STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    sys.exit()


for number in STOP_SIGNALS:
    signal.signal(number, stop)
with ExitStack() as cleanup:
    directory = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="bbq-demo-"))
    nodes = start_nodes()
    members = [json.loads(line) for line in bbq("cluster", "status", "--wait", "--json").splitlines()]
    # The first node serves the page, so another one is the leader to kill.
    bbq("cluster", "transfer-leader", "2")
    bbq("apply", "-f", HERE / "queues.toml")
    port = free_port()
    print(f"the page:        {bbq('web', '--no-open')} (logs in once, within a minute)")
    print(
        f"a new login:     {shlex.quote(str(BBQ))} --profile {shlex.quote(str(directory))}/bbq-data/client.toml web"
    )
    print(f"place an order:  curl -d you http://127.0.0.1:{port}/orders")
    print(f"kill the leader: kill -9 {nodes[members[1]['address']].pid}")
    # The shop's output would scroll these lines off the screen.
    log = cleanup.enter_context(open(Path(directory, "shop.log"), "a"))
    print(f"the shop's log:  tail -f {shlex.quote(log.name)}")
    print("Ctrl+C stops everything.", flush=True)
    output = {"stdout": log, "stderr": log}
    shop = [
        start(sys.executable, "-u", HERE / "web.py", str(port), **output),
        start(sys.executable, "-u", HERE / "payments.py", **output),
        start(sys.executable, "-u", "-m", "bbq_client.tasks", "office", **output),
        start("node", HERE / "mails.mjs", **output),
    ]
    for customer in itertools.cycle(["alice", "bob", "carol", "dave", "erin", "mallory"]):
        time.sleep(1)
        # A negative status is a kill, which visitors are welcome to try.
        if any((process.poll() or 0) > 0 for process in shop):
            sys.exit(f"{Path(log.name).read_text()[-4000:]}\na program of the shop has failed")
        # The handler may still be starting.
        with suppress(ConnectionRefusedError), closing(HTTPConnection("127.0.0.1", port)) as connection:
            connection.request("POST", "/orders", customer)
            connection.getresponse().read()
