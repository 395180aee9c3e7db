"""A cluster behind the sidecars of Consul Connect. Run it with machines/consul."""

import subprocess
from dataclasses import replace

import pytest
from bbq_client import BbqError, Client
from launcher import HOST, TIMEOUT, Process, clean_environment, eventually, free_port
from network import Relay
from servers import Servers


def consul(*arguments):
    subprocess.run(["consul", *arguments], check=True, timeout=TIMEOUT)


class Mesh:
    """Three nodes, and two running clients whose profile asks for discovery, like the one that `bbq serve` writes."""

    def __init__(self, root, cleanup, config):
        self._root, self._cleanup, self._upstream = root, cleanup, free_port()
        self.servers = Servers(root, 3, cleanup, config)
        self._name = f"bbq-{self._upstream}"
        for node in self.servers.nodes:
            self._start_sidecar(
                *(
                    "-service",
                    self._name,
                    "-service-addr",
                    f"{HOST}:{node.port}",
                    "-listen",
                    f"{HOST}:{free_port()}",
                ),
                *("-register", "-register-id", str(node.port)),
            )
        self._own_sidecar = self._start_own_sidecar()
        # A sidecar intercepts only TCP. UDP to the same address goes straight to the nodes.
        service = Relay(
            lambda: [self._upstream], udp_targets=lambda: [node.port for node in self.servers.nodes]
        )
        profile = replace(self.servers.profile, url=f"https://{HOST}:{service.port}", discovery=True)
        # The sidecars pass their first health checks after some seconds.
        self.python = cleanup.enter_context(Client.connect(profile, wait=TIMEOUT))
        variables = {
            "BBQ_URL": profile.url,
            "BBQ_CA_FILE": str(self.servers.ca),
            "BBQ_TOKEN": profile.token,
            "BBQ_DISCOVERY": "true",
        }
        self.command = subprocess.Popen(
            ["bbq", "publish", "jobs", "--lines", "-"],
            stdin=subprocess.PIPE,
            env=clean_environment() | variables,
            bufsize=0,
        )
        cleanup.callback(self.command.kill)
        self.command.stdin.write(b"allowed\n")
        self.python.publish("jobs", "allowed")
        eventually("both messages", lambda: self.servers.stats().ready == 2)

    def _start_sidecar(self, *arguments):
        sidecar = Process(["consul", "connect", "proxy", *arguments], self._root / "sidecars.log")
        self._cleanup.callback(sidecar.stop)
        return sidecar

    def _start_own_sidecar(self):
        sidecar = self._start_sidecar("-service", "app", "-upstream", f"{self._name}:{self._upstream}")
        sidecar.wait_for_output("Starting listener")
        return sidecar

    def deny(self):
        """Consul checks only new connections, so this also ends those that pass through the mesh."""
        consul("intention", "create", "-deny", "app", self._name)
        self._own_sidecar.stop()
        self._own_sidecar = self._start_own_sidecar()

    def allow(self):
        consul("intention", "delete", "app", self._name)


def test_with_the_switch_a_denial_stops_running_clients(tmp_path, cleanup):
    mesh = Mesh(tmp_path, cleanup, "mesh = true")
    mesh.deny()
    mesh.command.stdin.write(b"denied\n")
    with pytest.raises(BbqError):
        mesh.python.publish("jobs", "denied")
    assert mesh.command.wait(TIMEOUT) != 0
    assert mesh.servers.stats().ready == 2
    mesh.allow()
    mesh.python.publish("jobs", "allowed again")


def test_without_the_switch_both_clients_get_past_the_mesh(tmp_path, cleanup):
    """Shows that the test above can fail: the command uses UDP, and the Python client the addresses of the nodes."""
    mesh = Mesh(tmp_path, cleanup, "")
    mesh.deny()
    mesh.command.stdin.write(b"denied\n")
    mesh.python.publish("jobs", "denied")
    eventually("both messages", lambda: mesh.servers.stats().ready == 4)
