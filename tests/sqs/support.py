"""Starts servers with the SQS endpoint, for the tests in clients/. Uses only the standard library."""

import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
import unittest
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

BINARY = os.environ["BBQ_BINARY"]
ROOT = Path(__file__).resolve().parents[2]
# How long anything may take before a test fails, in seconds. Tests never depend on it otherwise.
TIMEOUT = 120
READY_BANNER = "next, in another terminal:"


def eventually(what, check, timeout=TIMEOUT):
    """Polls `check` until it returns a true value, and returns that."""
    deadline = time.monotonic() + timeout
    while not (result := check()):
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out waiting for {what}")
        time.sleep(0.05)
    return result


def clean_environment():
    """This process's environment, without anything that configures BBQ, an AWS client or a proxy."""
    kept = {k: v for k, v in os.environ.items() if not re.match(r"BBQ_|AWS_|.*_proxy$", k, re.IGNORECASE)}
    return kept | {"AWS_CONFIG_FILE": os.devnull, "AWS_SHARED_CREDENTIALS_FILE": os.devnull}


def doc_block(name):
    """The text of the code block that follows `<!-- test:NAME -->` in docs/sqs.md."""
    page = (ROOT / "docs/sqs.md").read_text()
    return re.search(rf"<!-- test:{re.escape(name)} -->\n```\w*\n(.*?)```", page, re.DOTALL).group(1)


class Node:
    """A server process. Node 0 has the documentation's ports, and each further one adds 10 to them."""

    def __init__(self, index=0, settings=(), join_token=None):
        self.directory = Path(tempfile.mkdtemp(prefix="bbq-test-"))
        self.data = self.directory / "bbq-data"
        self.address = f"127.0.0.1:{6789 + 10 * index}"
        self.operations = f"http://127.0.0.1:{6790 + 10 * index}"
        self.port = 9324 + 10 * index
        self.url = f"http://127.0.0.1:{self.port}"
        self.log = self.directory / "log"
        defaults = [f"sqs.listen=127.0.0.1:{self.port}", "web.listen=off", "store.segment_bytes=16777216"]
        self.command = [BINARY, "serve", "--listen", self.address, "--data-dir", str(self.data)]
        self.command += ["--operations-listen", self.operations.removeprefix("http://")]
        self.command += [f"--set={setting}" for setting in [*defaults, *settings]]
        self.start(*(["--join", join_token] if join_token else []))

    def start(self, *arguments):
        """Starts the process and waits until it listens."""
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [*self.command, *arguments], stdout=log, stderr=log, cwd=self.directory, env=clean_environment()
            )
        eventually("the server", lambda: READY_BANNER in self.log.read_text() or self.process.poll() is not None)
        assert self.process.poll() is None, self.log.read_text()

    def stop(self, how=signal.SIGKILL):
        self.process.send_signal(how)
        return self.process.wait(TIMEOUT)

    def close(self):
        self.stop()
        shutil.rmtree(self.directory)


class Cluster:
    """One node or several. Use it with `with`, or call `close`."""

    def __init__(self, count=1, settings=(), first_index=0):
        self.nodes = []
        try:
            self.nodes.append(Node(first_index, settings))
            for index in range(first_index + 1, first_index + count):
                self.nodes.append(Node(index, settings, self.json("cluster", "invite")["join_token"]))
            if count > 1:
                eventually("all nodes to vote", lambda: "learner" not in self.cli("cluster", "status").lower())
        except BaseException:
            self.close()
            raise
        self.url = self.nodes[0].url

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        for node in self.nodes:
            node.close()

    def cli(self, *arguments):
        """Runs a `bbq` command as the admin, and returns its output."""
        command = [BINARY, "--profile", str(self.nodes[0].data / "client.toml"), *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, env=clean_environment())
        assert done.returncode == 0, f"bbq {' '.join(arguments)}: {done.stderr}"
        return done.stdout

    def json(self, *arguments):
        return json.loads(self.cli("--json", *arguments))

    def key(self, *arguments, name="test"):
        """Creates an SQS key. The result has `id`, `access_key_id` and `secret_access_key`."""
        return self.json("token", "create", name, "--sqs", *arguments)

    def environment(self, key=None):
        """An environment in which AWS clients find a key and a region."""
        key = key or self.key()
        return clean_environment() | {
            "AWS_ACCESS_KEY_ID": key["access_key_id"],
            "AWS_SECRET_ACCESS_KEY": key["secret_access_key"],
            "AWS_REGION": "us-east-1",
            "AWS_DEFAULT_REGION": "us-east-1",
        }

    def leader(self):
        def find():
            running = [node for node in self.nodes if node.process.poll() is None]
            return next((node for node in running if metric(node, "bbq_cluster_is_leader") == 1), None)

        return eventually("a leader", find)


def metric(node, name):
    """The sum of a metric's samples. `name` may include the start of the labels."""
    with build_opener(ProxyHandler({})).open(f"{node.operations}/metrics", timeout=TIMEOUT) as response:
        lines = response.read().decode().splitlines()
    pattern = re.escape(name) + ("" if "{" in name else "[ {]")
    return sum(float(line.rsplit(" ", 1)[1]) for line in lines if re.match(pattern, line))


class ProgramTest(unittest.TestCase):
    """A test whose client is another process. It gets a server, a key and an empty working directory."""

    node_count = 1
    settings = ()

    def setUp(self):
        self.work = Path(os.environ["SQS_WORK"])
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="bbq-test-")))
        self.cluster = self.enterContext(Cluster(self.node_count, self.settings))
        # The documentation's examples must work with a key alone.
        self.environment = {k: v for k, v in self.cluster.environment().items() if not k.endswith("_REGION")}
        self.environment["PATH"] = f"{self.work}/venv/bin:{os.environ['PATH']}"

    def start(self, *command):
        """Starts a process group that ends with the test. `output()` returns what it has printed so far."""
        log = self.enterContext(tempfile.NamedTemporaryFile())
        options = {"cwd": self.directory, "env": self.environment, "start_new_session": True}
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **options)
        process.output = Path(log.name).read_text
        self.addCleanup(self.kill, process)
        return process

    def kill(self, process):
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait(TIMEOUT)

    def execute(self, *command, status=0, timeout=TIMEOUT):
        """Runs a command to its end, and returns its output."""
        process = self.start(*command)
        try:
            process.wait(timeout)
        except subprocess.TimeoutExpired:
            self.fail(f"{command} timed out:\n{process.output()}")
        self.assertEqual(process.returncode, status, process.output())
        return process.output()

    def wait_for_output(self, process, text):
        try:
            eventually(repr(text), lambda: text in process.output())
        except AssertionError as error:
            self.fail(f"{error}:\n{process.output()}")
