"""Runs the chart's StatefulSet as processes on this machine.

Commands, variables, ConfigMap, probes, preStop hook and waiting times come from `helm template`.
Only paths and addresses are replaced. It never starts a container.
"""

import json
import os
import shutil
import subprocess
import sys
import threading
import time
from dataclasses import replace
from pathlib import Path

import yaml
from bbq_client import Client, Profile, proto
from launcher import HOST, TIMEOUT, eventually, free_port
from network import Relay, fetch

HELM = Path(__file__).parent.parent / "helm"
# How many seconds a Service keeps routing new connections to a deleted pod.
SERVICE_LAG = 2


def render(*options):
    """Returns the chart's objects by kind."""
    text = subprocess.check_output(["helm", "template", "bbq", HELM / "bbq", "--kube-version", "1.31.0", *options])
    return {found["kind"]: found for found in yaml.safe_load_all(text) if found}


class Pod:
    def __init__(self, root, name, spec):
        self.name, self.port, self.directory = name, free_port(), root / name
        self.directory.mkdir()
        self.process, self.ready_since, self.is_in_service = None, None, False
        self.log, self.ports = root / f"{name}.log", {"operations": free_port()}
        self._root = root
        self.update(spec)

    def update(self, spec):
        """Takes effect with the next start."""
        self._spec, self._container = spec, spec["containers"][0]

    def _env(self, container):
        return {variable["name"]: self._here(variable.get("value", self.name)) for variable in container["env"]} | {
            "PATH": os.environ["PATH"],
            "BBQ_LISTEN": f"{HOST}:{self.port}",
            "BBQ_ADVERTISE": f"{HOST}:{self.port}",
            "BBQ_OPERATIONS_LISTEN": f"{HOST}:{self.ports['operations']}",
            "BBQ_WEB__LISTEN": "off",
        }

    def _here(self, text):
        return text.replace("$(NODE)", self.name).replace("/etc/", f"{self._root}/etc/")

    def _run(self, container, command):
        subprocess.run(map(self._here, command), cwd=self.directory, env=self._env(container), check=True, timeout=TIMEOUT)

    def start(self):
        self.ready_since = None
        for container in self._spec.get("initContainers", []):
            self._run(container, container["command"])
        with self.log.open("w") as log:
            command = map(self._here, self._container["command"])
            self.process = subprocess.Popen(command, cwd=self.directory, env=self._env(self._container), stderr=log)
        threading.Thread(target=self._watch_readiness, args=[self.process], daemon=True).start()
        self.is_in_service = True

    def _passes(self, probe):
        get = probe["httpGet"]
        return fetch(self.ports[get["port"]], get["path"], timeout=probe.get("timeoutSeconds", 1)) is not None

    def _watch_readiness(self, process):
        startup, readiness = self._container["startupProbe"], self._container["readinessProbe"]
        while process.poll() is None and not self._passes(startup):
            time.sleep(startup["periodSeconds"])
        failures = 0
        while process.poll() is None:
            failures = 0 if self._passes(readiness) else failures + 1
            if failures == 0:
                self.ready_since = self.ready_since or time.monotonic()
            elif failures >= readiness.get("failureThreshold", 3):
                self.ready_since = None
            time.sleep(readiness["periodSeconds"])

    def wait_until_ready(self, seconds=0):
        eventually(f"{self.name} to be ready", lambda: (since := self.ready_since) and time.monotonic() - since >= seconds)
        assert self._passes(self._container["livenessProbe"])

    def stop(self, grace=TIMEOUT):
        self.process.terminate()
        assert self.process.wait(grace) == 0

    def delete(self):
        end = time.monotonic() + self._spec["terminationGracePeriodSeconds"]
        threading.Timer(SERVICE_LAG, setattr, [self, "is_in_service", False]).start()
        self._run(self._container, self._container["lifecycle"]["preStop"]["exec"]["command"])
        assert not self.is_in_service, "preStop ended while the Service still sent clients here"
        self.stop(end - time.monotonic())

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()
            # pytest shows it if the test has failed.
            print(f"--- {self.name}", self.log.read_text(), sep="\n")
        self.process, self.ready_since = None, None

    def lose_volume(self):
        self.kill()
        shutil.rmtree(self.directory)
        self.directory.mkdir()

    def wait_until_logged(self, text):
        eventually(f"{self.name} to log {text!r}", lambda: text in self.log.read_text())


class Release:
    """The chart, installed as its notes say. `profile` leads through the Service, and `admin` straight to the nodes."""

    def __init__(self, root, nodes, cleanup, config=""):
        self._root, self._cleanup, self._config, self._tunnel_port = root, cleanup, config, free_port()
        self.pods, self.identities, self.ca = [], root / "secrets/bbq-identities", root / "admin/ca.pem"
        (root / "etc/bbq").mkdir(parents=True)
        (root / "etc/bbq-identities").symlink_to(self.identities)
        (root / "tools").mkdir()
        (root / "tools/kubectl").write_text(f'#!/bin/sh\nexec "{sys.executable}" -B "{Path(__file__).with_name("kubectl.py")}" "$@"\n')
        (root / "tools/kubectl").chmod(0o755)
        service = Relay(lambda: [pod.port for pod in self.pods if pod.ready_since and pod.is_in_service])
        self.scale(nodes)
        self.profile = replace(Profile.load(root / "admin/client.toml"), url=f"https://{HOST}:{service.port}")
        direct = replace(self.profile, url=",".join(f"https://{HOST}:{pod.port}" for pod in self.pods))
        self.admin = cleanup.enter_context(Client.connect(direct))
        self.admin.ensure_queue("jobs")

    def scale(self, nodes):
        """Installs or upgrades the chart. Pods that exist keep running until they are restarted."""
        objects = render("--set", f"nodes={nodes}", "--set-literal", f"config={self._config}")
        self._spec = objects["StatefulSet"]["spec"]
        for name, text in objects["ConfigMap"]["data"].items():
            (self._root / "etc/bbq" / name).write_text(text)
        for pod in self.pods:
            pod.update(self._spec["template"]["spec"])
        for number in range(len(self.pods), self._spec["replicas"]):
            self.pods.append(pod := Pod(self._root, f"bbq-{number}", self._spec["template"]["spec"]))
            self._cleanup.callback(pod.kill)
            pod.start()
        self.setup()

    def setup(self):
        pods = {pod.name: {"directory": str(pod.directory), "port": pod.port, **pod.ports} for pod in self.pods}
        (self._root / "pods.json").write_text(json.dumps(pods))
        env = {
            "PATH": f"{self._root}/tools:{os.environ['PATH']}",
            "PYTHONPATH": os.environ["PYTHONPATH"],
            "PODS": self._root / "pods.json",
            "PORT": str(self._tunnel_port),
        }
        subprocess.run([HELM / "setup", "default", "bbq", self._root / "admin"], env=env, check=True, timeout=3 * TIMEOUT)
        for pod in self.pods:
            pod.wait_until_ready()

    def bbq(self, *arguments):
        """Runs a command with the admin's token."""
        urls = ",".join(f"https://{HOST}:{pod.port}" for pod in self.pods)
        profile = self._root / "direct.toml"
        profile.write_text(f'url = "{urls}"\nca = "{self.ca}"\ntoken = "{self.profile.token}"\n')
        return subprocess.check_output(["bbq", "--profile", profile, *arguments], text=True, timeout=TIMEOUT)

    def wait_until_whole(self):
        self.bbq("cluster", "status", "--wait")

    def node_ids(self):
        return [json.loads(line)["node"] for line in self.bbq("--json", "cluster", "status").splitlines()]

    def stats(self, queue="jobs"):
        return self.admin.call(proto.GetQueueRequest(name=queue)).queue.stats

    def follower(self):
        nodes = self.admin.call(proto.GetClusterRequest()).nodes
        voters = [node.address for node in nodes if node.role == proto.NODE_ROLE_FOLLOWER]
        return next(pod for pod in self.pods if f"{HOST}:{pod.port}" in voters)

    def roll(self):
        """Does what `kubectl rollout restart` does. Like Kubernetes, it asks only the probes."""
        for pod in reversed(self.pods):
            pod.delete()
            pod.start()
            pod.wait_until_ready(self._spec["minReadySeconds"])
