"""Servers for the tests of packages, guides and stored data. BBQ_BINARY names the binary under test."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
BINARY = Path(os.environ["BBQ_BINARY"])
TIMEOUT = 120


def eventually(check):
    deadline = time.monotonic() + TIMEOUT
    while not (result := check()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.1)
    return result


def report_skipped(what):
    """Adds a line to the list that `make` prints at the end."""
    with open(os.environ.get("BBQ_NOTICES", os.devnull), "a") as notices:
        print(what, file=notices)


class Shell(ExitStack):
    """Runs commands in one directory, with `bbq` and this Python on the PATH. Kills them at its end."""

    def __init__(self, directory):
        super().__init__()
        (directory / "bin").mkdir()
        (directory / "bin/bbq").symlink_to(BINARY)
        self.directory = directory
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith(("BBQ_", "PG"))}
        self.environment["PATH"] = f"{directory}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}"

    def run(self, script):
        options = {"cwd": self.directory, "env": self.environment, "text": True, "timeout": TIMEOUT}
        return subprocess.check_output(["sh", "-ec", script], stdin=subprocess.DEVNULL, **options)

    def json(self, command):
        return [json.loads(line) for line in self.run(f"{command} --json").splitlines()]

    def start(self, script, until=""):
        """Starts a process group, and waits until its `output()` contains `until`."""
        log = self.directory / f"{time.monotonic_ns()}.log"
        with log.open("w") as output:
            options = {"cwd": self.directory, "env": self.environment, "start_new_session": True}
            process = subprocess.Popen(["sh", "-ec", script], stdout=output, stderr=output, **options)
        process.output = log.read_text
        self.callback(self.kill, process)
        eventually(lambda: until in process.output() or process.poll() is not None)
        assert until in process.output()
        return process

    def kill(self, process, how=signal.SIGKILL):
        if process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, how)
        return process.wait(TIMEOUT)

    def serve(self, command="bbq serve", listeners=()):
        """Starts a server on `self.address`. Each setting in `listeners` gets an address in `self.addresses`."""
        with ExitStack() as stack:
            sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(1 + len(listeners))]
            self.address, *others = (f"127.0.0.1:{listener.getsockname()[1]}" for listener in sockets)
        self.addresses = {"operations_listen": "off", "web.listen": "off", **dict(zip(listeners, others))}
        flags = " ".join(f"--set {name}={address}" for name, address in self.addresses.items())
        return self.start(f"exec {command} --listen {self.address} {flags}", until="next, in another terminal:")


@pytest.fixture
def shell(tmp_path):
    with Shell(tmp_path) as shell:
        yield shell
