"""Three nodes in the directories node-1 to node-3 of a `Shell`.

A node's address is stored with its data and cannot change, so the ports are fixed. They are above Linux's ephemeral
range and the ranges of the other tests. Concurrent runs on one machine take turns.
"""

import re
import signal
import socket
import tempfile
from contextlib import suppress
from pathlib import Path

from conftest import BINARY, Shell
from launcher import HOST, TIMEOUT, eventually, free_port, peers_setting, secret_setting

# The port of each node.
NODES = {node: 61780 + node for node in (1, 2, 3)}


def try_lock_ports():
    """Listens on a fourth port, which unlike a lock file has the same scope as the nodes' ports."""
    with suppress(OSError):
        return socket.create_server((HOST, 61780))


def cluster_version(shell):
    """The version of the cluster or standalone server that the shell's commands reach."""
    return int(re.search(r"cluster version (\d+)", shell.run("bbq cluster status 2>&1"))[1])


def newest_version(binary=BINARY):
    """The highest cluster version that `binary` supports, at which a new installation starts."""
    with tempfile.TemporaryDirectory() as directory, Shell(Path(directory)) as shell:
        shell.serve(f"'{binary}' serve")
        return cluster_version(shell)


def serve_as_cluster(shell):
    """Like `shell.serve()`, but the server is the only member of a cluster."""
    command = f"bbq serve --set {secret_setting(shell.directory)}"
    ports = [free_port(), free_port()]
    # Without peers, a server takes the secret only once it has data.
    shell.serve(port=ports[0]).stop(signal.SIGTERM)
    server = shell.serve(command, port=ports[0])
    shell.serve(f"{command} --data-dir peer --set {peers_setting(ports)}", port=ports[1]).stop()
    shell.run("bbq cluster remove 2")
    return server


class Cluster:
    def __init__(self, shell, flags=""):
        self._shell, self._processes = shell, {}
        self._flags = flags
        self._cluster_flags = f"--set {secret_setting(shell.directory)} --set {peers_setting(NODES.values())}"
        shell.enter_context(eventually("another run to release the ports", try_lock_ports))
        urls = ",".join(f"https://{HOST}:{port}" for port in NODES.values())
        shell.environment |= {"BBQ_PROFILE": "node-1/client.toml", "BBQ_URL": urls}

    def create(self, binary=BINARY):
        # The first node starts alone and admits the others in turn, so that the ids match the directories.
        # It takes the secret only once it has data.
        self._shell.serve(f"'{binary}' serve --data-dir node-1 {self._flags}", port=NODES[1]).stop(
            signal.SIGTERM
        )
        self.start(1, binary, "--set cluster.peers=[]")
        eventually("the admin's profile", (self._shell.directory / "node-1/client.toml").exists)
        for node in (2, 3):
            self.start(node, binary)
        self.wait_until_healthy()

    def open(self):
        for node in NODES:
            self.start(node)
        self.wait_until_healthy()

    def start(self, node, binary=BINARY, flags=""):
        command = f"'{binary}' serve --data-dir node-{node} {self._cluster_flags} {self._flags} {flags}"
        self._processes[node] = self._shell.serve(command, port=NODES[node])

    def stop(self, node, how=signal.SIGTERM):
        process = self._processes.pop(node)
        assert process.stop(how) == (0 if how == signal.SIGTERM else -how), process.output()

    def wait_until_healthy(self):
        self._shell.run(f"bbq cluster status --wait --timeout {TIMEOUT - 10}s")

    def make_leader(self, node):
        def leads():
            # A transfer times out if the node is slow.
            self._shell.run(f"bbq cluster transfer-leader {node} || true")
            return any(
                (it["node"], it["role"]) == (node, "leader") for it in self._shell.json("bbq cluster status")
            )

        eventually(f"node {node} to lead", leads)

    def stop_and_check(self):
        for node in NODES:
            self.stop(node)
            # A node that cannot read its files replaces them with a snapshot, which would hide an incompatibility.
            directory = self._shell.directory / f"node-{node}"
            assert not [*directory.glob("damaged"), *directory.glob("lost-*")], (
                f"node {node} discarded its data"
            )
            self._shell.run(f"bbq check node-{node}")
