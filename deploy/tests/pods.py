"""The chart's three nodes and their callers as pods: network namespaces on a bridge, with or without sidecars.

The rendered chart decides the nodes' variables and Secrets, the Service's ports and the sidecars' configuration. This
file stands in for the kubelet, DNS and kube-proxy. It needs the isolated network of machines/mesh.
"""

import base64
import itertools
import json
import os
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import sidecar
from certificates import Authority
from chart import first_of_each_kind, render_all
from launcher import TIMEOUT, Process, clean_environment, eventually
from network import HTTP

_POD_NUMBERS = itertools.count(2)


def _run(*command, script=None):
    subprocess.run(command, input=script, text=True, check=True, timeout=TIMEOUT)


def _create_bridge():
    assert os.environ.get("IS_ISOLATED"), "run this with deploy/tests/machines/mesh"
    if subprocess.run(["ip", "link", "show", "pods"], capture_output=True).returncode != 0:
        addresses = _add_addresses([sidecar.IPV4, sidecar.IPV6], 1, "pods")
        _run("ip", "-batch", "-", script=f"link add pods up type bridge\n{addresses}")


def _add_addresses(families, number, device):
    """Commands for `ip -batch`. Without `nodad`, an IPv6 address is not usable at once."""
    return "".join(
        f"address add {family.pods[number]}/{family.pods.prefixlen} dev {device} {'nodad' if family is sidecar.IPV6 else ''}\n"
        for family in families
    )


def url_host(address):
    return f"[{address}]" if ":" in address else address


class Pod:
    """A network namespace with an address of its own. `account` is its service account, or None for no sidecar."""

    def __init__(self, site, name, account, annotations=None):
        number = next(_POD_NUMBERS)
        self.addresses = [str(family.pods[number]) for family in site.families]
        self.name, self.address = name, self.addresses[0]
        self.has_sidecar = account is not None
        self._site, self._namespace, self._processes = site, f"pod{number}", []
        link = self._namespace
        host = f"netns add {link}\nlink add {link} up master pods type veth peer eth0 netns {link}\n"
        _run("ip", "-batch", "-", script=host)
        own = f"link set lo up\nlink set eth0 up\n{_add_addresses(site.families, number, 'eth0')}route add {site.family.service} dev eth0\n"
        if site.family is sidecar.IPV6:
            own += f"address add {site.family.source} dev lo\n"
        _run("ip", "-n", link, "-batch", "-", script=own)
        site.pods.append(self)
        if self.has_sidecar:
            self._start_sidecar(account, annotations or {})

    def _start_sidecar(self, account, annotations):
        site = self._site
        identity = f"spiffe://cluster.local/ns/default/sa/{account}"
        # A policy selects only the nodes.
        objects = [*site.rendered, *(site.policies if account == "bbq" else [])]
        config = sidecar.configuration(
            objects, site.authority, identity, site.endpoints_directory, site.is_strict, site.family
        )
        self.apply_rules(sidecar.interception(annotations, site.family))
        command = ["setpriv", f"--regid={sidecar.GROUP}", "--clear-groups", "envoy", "--disable-hot-restart"]
        envoy = self.start("envoy", [*command, "--concurrency", "1", "--config-yaml", json.dumps(config)])
        envoy.wait_for_output("starting main dispatch loop")

    def apply_rules(self, rules):
        _run(*self.inside("nft", "-f", "-"), script=rules)

    def inside(self, *command):
        return ["nsenter", f"--net=/run/netns/{self._namespace}", *map(str, command)]

    def start(self, name, command, variables=None, directory=None):
        log = self._site.directory / f"{self.name}-{name}.log"
        environment = clean_environment() | (variables or {})
        process = Process(self.inside(*command), log, env=environment, cwd=directory or self._site.directory)
        self._processes.append(process)
        return process

    def run(self, command, variables):
        """Returns the `CompletedProcess` of a command that may fail."""
        environment = clean_environment() | variables
        return subprocess.run(
            self.inside(*command), env=environment, capture_output=True, text=True, timeout=TIMEOUT
        )

    def disconnect(self):
        """Drops the pod's packets at the bridge. Its processes go on."""
        _run("ip", "link", "set", self._namespace, "nomaster")

    def reconnect(self):
        _run("ip", "link", "set", self._namespace, "master", "pods")

    def delete(self):
        for process in reversed(self._processes):
            process.stop()
        self._site.pods.remove(self)
        _run("ip", "link", "delete", self._namespace)
        _run("ip", "netns", "delete", self._namespace)


class Node:
    """One member of the StatefulSet. Its volume outlasts its pods."""

    def __init__(self, site, name):
        self.name, self.pod, self.process = name, None, None
        self._site, self._volume = site, site.directory / name
        self._volume.mkdir()
        self._template = site.objects["StatefulSet"]["spec"]["template"]
        (container,) = self._template["spec"]["containers"]
        self._command = container["command"]
        self.variables = {
            variable["name"]: variable["value"]
            .replace("$(NODE)", name)
            .replace("/etc/bbq", str(site.directory))
            .replace("/data/", f"{self._volume}/")
            for variable in container["env"]
            if "value" in variable
        } | {"BBQ_MEMORY": "1GiB"}

    def create_pod(self):
        """Each pod has a new address."""
        account = "bbq" if self._site.has_sidecars else None
        self.pod = Pod(self._site, self.name, account, self._template["metadata"]["annotations"])
        self._site.update_names()

    def start(self):
        variables = self.variables | {"POD_IP": self.pod.address}
        self.process = self.pod.start("bbq", self._command, variables, self._volume)

    def scrape(self, path):
        """Calls port 6790 from outside the mesh, as the kubelet and Prometheus do. None unless that succeeds."""
        with (
            suppress(OSError),
            HTTP.open(f"http://{url_host(self.pod.address)}:6790{path}", timeout=1) as response,
        ):
            return response.read().decode()

    def is_ready(self):
        return self.scrape("/readyz") is not None

    def is_leader(self):
        return "\nbbq_cluster_is_leader 1" in (self.scrape("/metrics") or "")

    def bbq(self, *arguments):
        """Like `kubectl exec`, with the admin's token."""
        result = self.pod.run(["bbq", *arguments], self.variables)
        assert result.returncode == 0, result.stderr
        return result.stdout


class Site:
    """`values` are those of the chart, and `policies` are AuthorizationPolicies.

    Each pod has an address of all `families`. As in Istio by default, the Services and sidecars have only the first.
    """

    def __init__(
        self,
        directory,
        cleanup,
        values,
        *,
        has_sidecars=True,
        is_strict=True,
        policies=(),
        families=(sidecar.IPV4,),
    ):
        _create_bridge()
        self.directory, self.has_sidecars, self.is_strict = directory, has_sidecars, is_strict
        self.families, self.family = families, families[0]
        self.rendered, self.policies = render_all("--set", f"nodes=3,{values}"), policies
        self.objects = first_of_each_kind(self.rendered)
        self.authority, self.pods, self._ready = Authority(directory), [], []
        self.endpoints_directory = directory / "endpoints"
        self.endpoints_directory.mkdir()
        self._mount(
            "config", {name: text.encode() for name, text in self.objects["ConfigMap"]["data"].items()}
        )
        self._mount(
            "secret", {name: base64.b64decode(text) for name, text in self.objects["Secret"]["data"].items()}
        )
        self.app_token = (directory / "secret/app.token").read_text()
        self.nodes = [Node(self, f"bbq-{number}") for number in range(3)]
        self.ca = Path(self.nodes[0].variables["BBQ_CA_FILE"])
        cleanup.callback(self._delete)
        self.set_endpoints([])
        for node in self.nodes:
            node.create_pod()
        for node in self.nodes:
            node.start()
        self.wait_until_whole()

    def _mount(self, name, files):
        (self.directory / name).mkdir()
        for file, content in files.items():
            (self.directory / name / file).touch(0o600)
            (self.directory / name / file).write_bytes(content)

    def _delete(self):
        for pod in list(self.pods):
            pod.delete()
        # pytest shows it if the test has failed.
        for log in sorted(self.directory.glob("*-bbq.log")):
            print(f"--- {log}", *log.read_text().splitlines()[-15:], sep="\n")

    def update_names(self):
        names = [
            f"{node.pod.address} {node.name}.bbq-nodes.{sidecar.DOMAIN} {node.name}.bbq-nodes bbq-nodes"
            for node in self.nodes
            if node.pod
        ]
        Path("/etc/hosts").write_text(
            "\n".join(["127.0.0.1 localhost", f"{self.family.service} bbq", *names, ""])
        )

    def add_pod(self, name, *, is_meshed=True):
        """A pod for callers. Its service account is `name`."""
        pod = Pod(self, name, name if self.has_sidecars and is_meshed else None)
        self.set_endpoints(self._ready)
        return pod

    def set_endpoints(self, nodes):
        """Makes `nodes` the ready pods of the Service."""
        self._ready = nodes
        addresses = [node.pod.address for node in nodes]
        for port in self.objects["Service"]["spec"]["ports"]:
            # Envoy reloads a file when another is moved onto it.
            (self.directory / "next.json").write_text(json.dumps(sidecar.endpoints(port["port"], addresses)))
            (self.directory / "next.json").replace(self.endpoints_directory / f"{port['port']}.json")
        targets = ", ".join(f"{index}: {address}" for index, address in enumerate(addresses))
        for pod in self.pods:
            if addresses and not pod.has_sidecar:
                pod.apply_rules(f"""flush ruleset
                    table {self.family.nft} proxy {{ chain service {{
                        type nat hook output priority -100
                        {self.family.nft} daddr {self.family.service} dnat to numgen random mod {len(addresses)} map {{ {targets} }}
                    }}; }}""")

    def wait_until_whole(self):
        for node in self.nodes:
            eventually(f"{node.name} to be ready", node.is_ready)
        self.nodes[0].bbq("cluster", "status", "--wait")
        self.set_endpoints(self.nodes)

    def leader(self, nodes=None):
        return eventually("a leader", lambda: next(filter(Node.is_leader, nodes or self.nodes), None))

    def others(self, node):
        return [other for other in self.nodes if other is not node]

    def replace_pod(self, node):
        """One step of a rolling restart. The sidecar stops last, as a native sidecar does."""
        self.set_endpoints(self.others(node))
        # The chart's preStop hook, which gives the callers time to learn of the change.
        time.sleep(1)
        assert node.process.stop(signal.SIGTERM) == 0
        node.pod.delete()
        node.create_pod()
        node.start()
        self.wait_until_whole()
