"""A namespace on the real Kubernetes of machines/kubernetes, in which tests run the commands of the chart's README."""

import base64
import json
import os
import time
from pathlib import Path

import yaml
from bbq_client import Client, Profile, proto
from chart import CHART
from launcher import eventually
from pages import STRICT_BASH, Shell, blocks

# In seconds. Kubernetes restarts three pods in about two minutes.
COMMAND_TIMEOUT = 600
README = "deploy/helm/bbq/README.md"


def guide(heading):
    """The first block of code in a section of the README."""
    return blocks(README, section=heading)[0]


def restricted(pod):
    """A pod's spec, with what the restricted Pod Security Standard demands."""
    context = {
        "runAsNonRoot": True,
        "allowPrivilegeEscalation": False,
        "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    return pod | {"containers": [each | {"securityContext": context} for each in pod["containers"]]}


class Namespace:
    """A namespace with the restricted Pod Security Standard, and a shell whose kubectl and helm use it."""

    def __init__(self, directory, cleanup):
        self.name, self.directory, self._cleanup = f"test-{os.urandom(3).hex()}", directory, cleanup
        (directory / "kubeconfig").write_bytes(Path(os.environ["KUBECONFIG"]).read_bytes())
        environment = os.environ | {
            "KUBECONFIG": str(directory / "kubeconfig"),
            "chart": "./chart.tgz",
            "image": "bbq",
        }
        self._shell = Shell(directory, environment, interpreter=STRICT_BASH, timeout=COMMAND_TIMEOUT)
        self.url, self.admin = f"https://bbq.{self.name}.svc:6789", None
        self.run(f"""
            kubectl create namespace {self.name}
            kubectl label namespace {self.name} pod-security.kubernetes.io/enforce=restricted
            kubectl config set-context --current --namespace {self.name}
            helm package {CHART} && mv bbq-*.tgz chart.tgz""")
        cleanup.callback(self.run, f"kubectl delete namespace {self.name} --wait=false")
        # pytest shows it if the test has failed.
        cleanup.callback(
            self.run,
            "kubectl get pods; kubectl logs --prefix --tail=40 -l app.kubernetes.io/name=bbq || true",
        )

    def run(self, commands, succeeds=True):
        """Returns the standard output, or the standard error of commands that must fail."""
        begun = time.monotonic()
        result = self._shell.attempt(commands)
        print(f"$ {commands.strip()}\n{result.stdout}{result.stderr}({time.monotonic() - begun:.0f} s)")
        assert (result.returncode == 0) == succeeds
        return result.stdout if succeeds else result.stderr

    def secret(self, name, key):
        data = json.loads(self.run(f"kubectl get secret {name} -o json"))["data"]
        return base64.b64decode(data[key]).decode()

    def connect(self):
        """Connects `admin` with what the Secret gives applications, and returns its profile."""
        ca, token = (self.secret("bbq-client", key) for key in ["ca.pem", "token"])
        profile = Profile(self.url, ca=ca, token=token.strip())
        self.admin = self._cleanup.enter_context(Client.connect(profile))
        return profile

    def stats(self, queue="jobs"):
        return self.admin.call(proto.GetQueueRequest(name=queue)).queue.stats

    def members(self):
        """Waits until a node may fail."""
        lines = self.run("kubectl exec bbq-0 -- bbq --json cluster status --wait").splitlines()
        return [json.loads(line) for line in lines]

    def start_worker(self, changes=None):
        """The README's pod, which prints the messages of `jobs`. It uses HTTP/3. `changes` replace fields of its spec."""
        pod = yaml.safe_load(guide("Connect an application"))
        pod["spec"] = restricted(pod["spec"] | (changes or {}))
        (self.directory / "worker.json").write_text(json.dumps(pod))
        self.run(
            "kubectl create -f worker.json; kubectl wait --for=condition=Ready --timeout=120s pod/worker"
        )

    def assert_worker_gets(self, body):
        self.admin.publish("jobs", body)
        eventually(f"the worker to print {body}", lambda: body in self.run("kubectl logs worker"))
        assert (
            self.run("kubectl get pod worker -o jsonpath={.status.containerStatuses[0].restartCount}") == "0"
        )

    def drain(self):
        jobs = self.admin.receive("jobs", max_messages=10, wait=10)
        self.admin.ack("jobs", [job.receipt for job in jobs])
        return [job.body for job in jobs]
