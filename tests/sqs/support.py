"""Servers with the SQS endpoint, for the tests in clients/. Uses only the standard library."""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "tests/python"))

import launcher
from launcher import HOST, TIMEOUT, Process, Server, eventually, peers_setting, secret_setting
from pages import blocks

BINARY = os.environ["BBQ_BINARY"]


def clean_environment():
    """This process's environment, without anything that configures BBQ, an AWS client or a proxy."""
    kept = {
        name: value
        for name, value in launcher.clean_environment().items()
        if not name.upper().startswith("AWS_")
    }
    return kept | {"AWS_CONFIG_FILE": os.devnull, "AWS_SHARED_CREDENTIALS_FILE": os.devnull}


def doc_block(name):
    """The text of the code block that follows `<!-- test:NAME -->` in docs/guides/sqs.md."""
    return blocks("docs/guides/sqs.md", name)[0]


def linked_example(path):
    """The text of a file in clients/, to which docs/guides/sqs.md must link."""
    path = f"tests/sqs/clients/{path}"
    assert f"{path})" in (ROOT / "docs/guides/sqs.md").read_text(), f"the guide has no link to {path}"
    return (ROOT / path).read_text()


class Node(Server):
    """A server. Node 0 has the documentation's ports, and each further one adds 10 to them."""

    def __init__(self, index=0, settings=()):
        directory = Path(tempfile.mkdtemp(prefix="bbq-test-"))
        operations = f"{HOST}:{6790 + 10 * index}"
        self.data = directory / "bbq-data"
        self.operations = f"http://{operations}"
        self.sqs_port = 9324 + 10 * index
        self.url = f"http://{HOST}:{self.sqs_port}"
        defaults = [
            f"sqs.listen={HOST}:{self.sqs_port}",
            f"operations_listen={operations}",
            "store.segment_bytes=16777216",
        ]
        super().__init__(BINARY, directory, port=6789 + 10 * index, settings=[*defaults, *settings])

    def add_secret(self):
        """Gives the server the cluster's secret from its next start on."""
        self._command.append(f"--set={secret_setting(self.directory)}")

    def close(self):
        self.stop()
        shutil.rmtree(self.directory)


class Cluster:
    """One node or several. Use it with `with`, or call `close`."""

    def __init__(self, count=1, settings=(), first_index=0):
        self.nodes = []
        try:
            first = Node(first_index, settings)
            self.nodes.append(first)
            first.start()
            if count > 1:
                # Without peers, a server takes the secret only once it has data.
                first.stop()
                first.add_secret()
                first.start()
            peers = peers_setting([6789 + 10 * index for index in range(first_index, first_index + count)])
            for index in range(first_index + 1, first_index + count):
                node = Node(index, [*settings, peers])
                self.nodes.append(node)
                node.add_secret()
                node.start()
            if count > 1:
                eventually(
                    "all nodes to vote", lambda: "learner" not in self.cli("cluster", "status").lower()
                )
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
        done = subprocess.run(
            command, capture_output=True, text=True, timeout=TIMEOUT, env=clean_environment()
        )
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
        """Starts a process group that ends with the test."""
        log = Path(self.enterContext(tempfile.NamedTemporaryFile()).name)
        process = Process(command, log, cwd=self.directory, env=self.environment)
        self.addCleanup(process.stop)
        return process

    def execute(self, *command, status=0, timeout=TIMEOUT):
        """Runs a command to its end, and returns its output."""
        process = self.start(*command)
        try:
            process.wait(timeout)
        except subprocess.TimeoutExpired:
            self.fail(f"{command} timed out:\n{process.output()}")
        self.assertEqual(process.returncode, status, process.output())
        return process.output()
