"""One server or a cluster of three, as processes on this machine, for the tests of what stands in front of them."""

import secrets
import subprocess
from dataclasses import replace

from bbq_client import Client, Profile, proto
from launcher import HOST, TIMEOUT, Process, clean_environment, eventually, free_port
from network import fetch


class Node:
    def __init__(self, directory):
        directory.mkdir(parents=True)
        self.directory, self.process = directory, None
        self.port, self.ports = free_port(), {"operations": free_port()}

    def start(self):
        addresses = [f"--listen={HOST}:{self.port}", f"--operations-listen={HOST}:{self.ports['operations']}"]
        command = ["bbq", "serve", "--config=../bbq.toml", "--set=web.listen=off", *addresses]
        self.process = Process(command, self.directory / "log", cwd=self.directory, env=clean_environment())

    def wait_until_ready(self):
        eventually(f"{self.directory} to be ready", lambda: fetch(self.ports["operations"], "/readyz"))

    def stop(self):
        self.process.terminate()
        assert self.process.wait(TIMEOUT) == 0

    def kill(self):
        self.process.stop()
        # pytest shows it if the test has failed.
        print(f"--- {self.directory}", self.process.output(), sep="\n")


class Servers:
    """`config` is a bbq.toml. `profile` and `admin` lead straight to the nodes."""

    def __init__(self, root, count, cleanup, config=""):
        self.nodes = [Node(root / f"node-{number}") for number in range(count)]
        addresses = [f"{HOST}:{node.port}" for node in self.nodes]
        token = f"bbq_{secrets.token_hex(6)}_{secrets.token_hex(22)[:43]}"
        (root / "secret").write_text(token)
        (root / "secret").chmod(0o600)
        settings = ['auth.admin_token_file = "../secret"', 'tls.names = ["bbq"]']
        if count > 1:
            settings += [f"cluster.peers = {addresses}", 'cluster.secret_file = "../secret"']
        (root / "bbq.toml").write_text("\n".join([*settings, config]))
        for node in self.nodes:
            node.start()
            cleanup.callback(node.kill)
        for node in self.nodes:
            node.wait_until_ready()
        self._profile_file = self.nodes[0].directory / "bbq-data/client.toml"
        self.ca = self._profile_file.with_name("ca.pem")
        self.profile = replace(
            Profile.load(self._profile_file), url=",".join(f"https://{it}" for it in addresses)
        )
        self.admin = cleanup.enter_context(Client.connect(self.profile))
        self.admin.ensure_queue("jobs")
        self.wait_until_whole()

    def bbq(self, *arguments):
        """Runs a command with the admin's token."""
        return subprocess.check_output(
            ["bbq", "--profile", self._profile_file, *arguments], text=True, timeout=TIMEOUT
        )

    def wait_until_whole(self):
        if len(self.nodes) > 1:
            self.bbq("cluster", "status", "--wait")

    def stats(self, queue="jobs"):
        return self.admin.call(proto.GetQueueRequest(name=queue)).queue.stats

    def follower(self):
        members = self.admin.call(proto.GetClusterRequest()).nodes
        followers = [member.address for member in members if member.role == proto.NODE_ROLE_FOLLOWER]
        return next(node for node in self.nodes if f"{HOST}:{node.port}" in followers)

    def restart(self, node):
        """Returns once it is safe to restart the next one."""
        node.stop()
        node.start()
        node.wait_until_ready()
        self.wait_until_whole()
