"""Starts servers and other processes for the tests and benchmarks that are written in Python.

A `Server` listens only on loopback, and ignores the BBQ settings in its parent's environment. No process outlives
the interpreter that started it, unless that is killed. Uses only the standard library, so every test's virtual
environment can import it.
"""

import atexit
import itertools
import os
import random
import re
import secrets
import signal
import socket
import subprocess
import time
from contextlib import suppress

HOST = "127.0.0.1"
# How long anything may take before a test fails, in seconds. Tests never depend on it otherwise.
TIMEOUT = 120
# The server prints this once all its listeners accept connections.
READY_BANNER = "next, in another terminal:"
# Below the ephemeral range, so that no outgoing connection takes the port of a restarting server.
_PORTS = itertools.count(random.randrange(10_000, 19_000))
_CLUSTER_SECRET = secrets.token_hex(32)


def eventually(what, check):
    """Polls `check` until it returns a true value, and returns that. `what` completes "waiting for"."""
    deadline = time.monotonic() + TIMEOUT
    while not (result := check()):
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out after {TIMEOUT} s waiting for {what}")
        time.sleep(0.05)
    return result


def free_port():
    """A port that is free for TCP and UDP, and that this function has not returned before."""
    for port in _PORTS:
        with suppress(OSError), socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            tcp.bind((HOST, port))
            udp.bind((HOST, port))
            return port


def clean_environment():
    """This process's environment, without the variables that configure BBQ or a proxy."""
    return {
        name: value
        for name, value in os.environ.items()
        if not re.match(r"BBQ_|.*_proxy$", name, re.IGNORECASE)
    }


def secret_setting(directory):
    """Writes the secret that all nodes share into `directory`, and returns the setting for a server that runs there."""
    file = directory / "cluster.secret"
    file.touch(0o600)
    file.write_text(_CLUSTER_SECRET)
    return f"cluster.secret_file={file.name}"


def peers_setting(ports):
    """The setting for nodes at `ports`. A list of two gets a third node, which never starts."""
    absent = [1] if len(ports) == 2 else []
    return f"cluster.peers=[{','.join(f'{HOST}:{port}' for port in [*ports, *absent])}]"


class Process(subprocess.Popen):
    """A process whose standard output and error are appended to the file `log`. `options` are those of `Popen`.

    By default it leads a new process group, so that `stop` also ends its children.
    """

    def __init__(self, command, log, *, start_new_session=True, **options):
        self.log = log
        self._leads_group = start_new_session
        with log.open("ab") as file:
            self._log_start = file.tell()
            super().__init__(
                command,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=start_new_session,
                **options,
            )
        # unittest skips its cleanups after Ctrl+C.
        atexit.register(self.stop)

    def output(self):
        """What this process has printed so far."""
        return self.log.read_bytes()[self._log_start :].decode(errors="replace")

    def wait_for_output(self, text):
        """Fails, and shows the output, if the process exits or time runs out before it has printed `text`."""
        with suppress(AssertionError):
            eventually(repr(text), lambda: text in self.output() or self.poll() is not None)
        if text not in self.output():
            ending = (
                f"timed out after {TIMEOUT} s"
                if self.returncode is None
                else f"exited with {self.returncode}"
            )
            raise AssertionError(f"{self.args} {ending} before it printed {text!r}:\n{self.output()}")

    def stop(self, how=signal.SIGKILL):
        """Sends the signal `how`, and returns the exit status. Sends nothing the second time."""
        # Once the process has been waited for, its ID may be another's.
        if self.returncode is None:
            with suppress(ProcessLookupError):
                (os.killpg if self._leads_group else os.kill)(self.pid, how)
        return self.wait(TIMEOUT)


class Server:
    """`bbq serve` in the working directory `directory`. It can be stopped and started again, and keeps its port.

    `arguments` are further flags, and `settings` are `KEY=VALUE` for `--set`. The operations listener and the web page
    are off unless `settings` give them an address. A `with` block starts the server and kills it at the end.
    """

    def __init__(self, binary, directory, *, port=None, arguments=(), settings=(), environment=None):
        self.directory = directory
        self.port = port or free_port()
        self.address = f"{HOST}:{self.port}"
        self.log = directory / f"server-{self.port}.log"
        self.process = None
        self._environment = clean_environment() if environment is None else environment
        # Of two values for one key, the later one counts.
        flags = [f"--set={setting}" for setting in ["operations_listen=off", "web.listen=off", *settings]]
        self._command = [str(binary), "serve", "--listen", self.address, *flags, *arguments]

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.stop()

    def spawn(self, *arguments):
        """Starts the process without waiting for it. `arguments` are flags for this start only."""
        # The server has no children. In its parent's group, it also ends if that group is killed.
        self.process = Process(
            [*self._command, *arguments],
            self.log,
            cwd=self.directory,
            env=self._environment,
            start_new_session=False,
        )
        return self.process

    def start(self, *arguments):
        """Like `spawn`, but returns once the server listens."""
        self.spawn(*arguments).wait_for_output(READY_BANNER)
        return self.process

    def stop(self, how=signal.SIGKILL):
        """Sends the signal `how`, and returns the exit status."""
        return self.process.stop(how)
