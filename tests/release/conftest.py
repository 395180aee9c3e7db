"""Servers for the tests of packages, guides and stored data. BBQ_BINARY names the binary under test."""

import json
import os
import shlex
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "tests/python"))

from launcher import HOST, TIMEOUT, Process, Server, clean_environment, free_port

BINARY = Path(os.environ["BBQ_BINARY"])


class Shell(ExitStack):
    """Runs commands in one directory, with `bbq` and this Python on the PATH. Kills them at its end."""

    def __init__(self, directory):
        super().__init__()
        (directory / "bin").mkdir()
        (directory / "bin/bbq").symlink_to(BINARY)
        self.directory = directory
        self.environment = {name: value for name, value in clean_environment().items() if not name.startswith("PG")}
        self.environment["PATH"] = f"{directory}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}"

    def run(self, script):
        options = {"cwd": self.directory, "env": self.environment, "text": True, "timeout": TIMEOUT}
        return subprocess.check_output(["sh", "-ec", script], stdin=subprocess.DEVNULL, **options)

    def json(self, command):
        return [json.loads(line) for line in self.run(f"{command} --json").splitlines()]

    def start(self, script, until=""):
        """Starts a process group, and waits until its `output()` contains `until`."""
        log = self.directory / f"{time.monotonic_ns()}.log"
        process = Process(["sh", "-ec", script], log, cwd=self.directory, env=self.environment)
        self.callback(process.stop)
        process.wait_for_output(until)
        return process

    def serve(self, command="bbq serve", listeners=(), port=None):
        """Starts a server on `self.address`. Each setting in `listeners` gets an address in `self.addresses`."""
        binary, subcommand, *arguments = shlex.split(command)
        assert subcommand == "serve", command
        self.addresses = {name: f"{HOST}:{free_port()}" for name in listeners}
        settings = [f"{name}={address}" for name, address in self.addresses.items()]
        server = Server(binary, self.directory, port=port, arguments=arguments, settings=settings, environment=self.environment)
        self.address = server.address
        return self.enter_context(server).process


@pytest.fixture
def shell(tmp_path):
    with Shell(tmp_path) as shell:
        yield shell
