"""Runs the chart's StatefulSet as processes on this machine.

Command, variables, ConfigMap, probes, preStop hook and waiting times come from `helm template`.
Only paths and addresses are replaced. It never starts a container.
"""

import os
import subprocess
import threading
import time
from dataclasses import replace
from pathlib import Path

import yaml
from bbq_client import Client, Profile, proto
from network import HOST, Relay, fetch, free_port
from waiting import PATIENCE, until

HELM = Path(__file__).parent.parent / "helm"
# How many seconds a Service keeps routing new connections to a deleted pod.
SERVICE_LAG = 2


def render(*options):
    """Returns the chart's objects by kind."""
    text = subprocess.check_output(["helm", "template", "bbq", HELM / "bbq", "--kube-version", "1.31.0", *options])
    return {found["kind"]: found for found in yaml.safe_load_all(text) if found}


class Pod:
    def __init__(self, root, name, spec, service):
        self.name, self.port, self.directory = name, free_port(), root / name
        self.directory.mkdir()
        self.process, self.ready_since, self.is_in_service = None, None, False
        self._root, self._spec, self._container = root, spec, spec["containers"][0]
        self._ports = {"operations": free_port()}
        self._env = {variable["name"]: self._here(variable.get("value", name)) for variable in self._container["env"]} | {
            "PATH": os.environ["PATH"],
            "SERVICE": f"https://{HOST}:{service.port}",
            "BBQ_LISTEN": f"{HOST}:{self.port}",
            "BBQ_ADVERTISE": f"{HOST}:{self.port}",
            "BBQ_OPERATIONS_LISTEN": f"{HOST}:{self._ports['operations']}",
            "BBQ_WEB__LISTEN": "off",
        }

    def _here(self, text):
        return text.replace("$(NODE)", self.name).replace("/etc/", f"{self._root}/etc/")

    def run(self, *command):
        return subprocess.check_output(map(self._here, command), cwd=self.directory, env=self._env, text=True, timeout=PATIENCE)

    def start(self):
        self.ready_since = None
        self.process = subprocess.Popen(map(self._here, self._container["command"]), cwd=self.directory, env=self._env)
        threading.Thread(target=self._watch_readiness, args=[self.process], daemon=True).start()
        self.is_in_service = True

    def _passes(self, probe):
        get = probe["httpGet"]
        return fetch(self._ports[get["port"]], get["path"], timeout=probe.get("timeoutSeconds", 1)) is not None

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
        until(f"{self.name} to be ready", lambda: (since := self.ready_since) and time.monotonic() - since >= seconds)
        assert self._passes(self._container["livenessProbe"])

    def stop(self, grace=PATIENCE):
        self.process.terminate()
        assert self.process.wait(grace) == 0

    def delete(self):
        end = time.monotonic() + self._spec["terminationGracePeriodSeconds"]
        threading.Timer(SERVICE_LAG, setattr, [self, "is_in_service", False]).start()
        self.run(*self._container["lifecycle"]["preStop"]["exec"]["command"])
        assert not self.is_in_service, "preStop ended while the Service still sent clients here"
        self.stop(end - time.monotonic())

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()


class Release:
    """The chart, installed as its notes say. `profile` leads through the Service, and `admin` straight to the nodes."""

    def __init__(self, root, nodes, cleanup, config=""):
        objects = render("--set", f"nodes={nodes}", "--set-literal", f"config={config}")
        self._spec = objects["StatefulSet"]["spec"]
        secret = root / "etc/bbq-admin/client.toml"
        secret.parent.mkdir(parents=True)
        (root / "etc/bbq").mkdir()
        for name, text in objects["ConfigMap"]["data"].items():
            (root / "etc/bbq" / name).write_text(text)
        service = Relay(lambda: [pod.port for pod in self.pods if pod.ready_since and pod.is_in_service])
        self.pods = [Pod(root, f"bbq-{number}", self._spec["template"]["spec"], service) for number in range(self._spec["replicas"])]
        for pod in self.pods:
            cleanup.callback(pod.kill)

        first, *others = self.pods
        first.start()
        first.wait_until_ready()
        secret.write_text(first.run("sh", "/etc/bbq/profile.sh", "nodes", "--grant", "admin"))
        for pod in others:
            pod.start()
            pod.wait_until_ready()
        if others:
            self.wait_until_whole()
        self.ca = first.directory / "bbq-data/ca.pem"
        self.profile = Profile.load(secret)
        direct = replace(self.profile, url=",".join(f"https://{HOST}:{pod.port}" for pod in self.pods), transport="http2")
        self.admin = cleanup.enter_context(Client.connect(direct))
        self.admin.ensure_queue("jobs")

    def wait_until_whole(self):
        self.pods[0].run("bbq", "cluster", "status", "--wait")

    def stats(self, queue="jobs"):
        return self.admin.call(proto.GetQueueRequest(name=queue)).queue.stats

    def follower(self):
        nodes = self.admin.call(proto.GetClusterRequest()).nodes
        voters = [node.address for node in nodes if node.role == proto.NodeRole.FOLLOWER]
        return next(pod for pod in self.pods if f"{HOST}:{pod.port}" in voters)

    def roll(self):
        """Does what `kubectl rollout restart` does. Like Kubernetes, it asks only the probes."""
        for pod in reversed(self.pods):
            pod.delete()
            pod.start()
            pod.wait_until_ready(self._spec["minReadySeconds"])
