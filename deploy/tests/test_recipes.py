"""The recipes for workers, pods' tokens and KEDA, together and as their pages print them.

Run it with machines/kubernetes, once for each value of IP_FAMILIES.
"""

import json
import os
import shlex

import yaml
from kube import README, guide, restricted
from launcher import eventually
from pages import ROOT, blocks

AUTOSCALING = blocks("docs/operations/monitoring.md", section="Autoscaling")


def deploy_task_worker(namespace):
    """The Deployment of the guide for tasks, with the variable for KEDA, and scaled to zero."""
    (text,) = blocks("docs/guides/tasks.md", section="Run the worker", language="yaml")
    pod = restricted(yaml.safe_load(text))
    pod["containers"][0]["env"] += yaml.safe_load(AUTOSCALING[1])
    labels = {"app": "worker"}
    template = {"metadata": {"labels": labels}, "spec": pod}
    deployment = {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "worker"},
        "spec": {"replicas": 0, "selector": {"matchLabels": labels}, "template": template},
    }
    (namespace.directory / "deployment.json").write_text(json.dumps(deployment))
    namespace.run("kubectl create -f deployment.json")


class Keda:
    """Resolves the guide's objects in the cluster and calls the scaler, as KEDA's `external_scaler.go` does.

    KEDA sends a Secret's value unchanged. It reads no volumes, and leaves out a `FromEnv` key without a variable.
    """

    def __init__(self, namespace):
        self._namespace = namespace
        text = AUTOSCALING[0].replace(".default.", f".{namespace.name}.")
        scaled, authentication = yaml.safe_load_all(text)
        (trigger,) = scaled["spec"]["triggers"]
        assert trigger["authenticationRef"]["name"] == authentication["metadata"]["name"]
        (ca,) = authentication["spec"]["secretTargetRef"]
        assert ca["parameter"] == "caCert"
        (namespace.directory / "keda.pem").write_text(namespace.secret(ca["name"], ca["key"]))

        variables = self._variables(scaled["spec"]["scaleTargetRef"]["name"])
        metadata = {}
        for key, value in trigger["metadata"].items():
            if not key.endswith("FromEnv"):
                metadata[key] = value
            elif value in variables:
                metadata[key] = variables[value]
        self._address = metadata["scalerAddress"]
        self._object = {
            "name": scaled["metadata"]["name"],
            "namespace": namespace.name,
            "scalerMetadata": metadata,
        }

    def _variables(self, deployment):
        found = json.loads(self._namespace.run(f"kubectl get deployment {deployment} -o json"))
        variables = {}
        for variable in found["spec"]["template"]["spec"]["containers"][0]["env"]:
            if "value" in variable:
                variables[variable["name"]] = variable["value"]
            else:
                variables[variable["name"]] = self._namespace.secret(**variable["valueFrom"]["secretKeyRef"])
        return variables

    def _call(self, method, request):
        return json.loads(
            self._namespace.run(f"""grpcurl -cacert keda.pem -emit-defaults -d {shlex.quote(json.dumps(request))} \\
                -import-path {ROOT}/src/service/autoscaler -proto autoscaler.proto \\
                {self._address} externalscaler.ExternalScaler/{method}""")
        )

    def poll(self):
        """Whether a worker is needed, and the number of messages."""
        (spec,) = self._call("GetMetricSpec", self._object)["metricSpecs"]
        request = {"scaledObjectRef": self._object, "metricName": spec["metricName"]}
        (metric,) = self._call("GetMetrics", request)["metricValues"]
        return self._call("IsActive", self._object)["result"], metric["metricValueFloat"]


def test_keda_sees_a_job_and_the_worker_for_tasks_runs_it(namespace):
    namespace.run("helm install bbq $chart --wait; kubectl exec bbq-0 -- bbq queue create shop")
    deploy_task_worker(namespace)
    keda = Keda(namespace)
    assert keda.poll() == (False, 0)
    namespace.run("""kubectl exec bbq-0 -- bbq publish shop --kind welcome '{"args": [7]}'""")
    assert keda.poll() == (True, 1)

    namespace.run("""kubectl scale deployment worker --replicas=1
        kubectl rollout status --timeout=120s deployment/worker""")
    eventually("the job", lambda: "outcome=succeeded" in namespace.run("kubectl logs deployment/worker"))
    eventually("an empty queue", lambda: keda.poll() == (False, 0))
    pod = json.loads(namespace.run("kubectl get pods -l app=worker -o json"))["items"][0]
    probe = pod["spec"]["containers"][0]["livenessProbe"]["exec"]["command"]
    namespace.run(f"kubectl exec deployment/worker -- {shlex.join(probe)}")

    # The Secret of an application with a token of its own.
    namespace.run(guide("A token for each application").replace("mails/*", "shop"))
    namespace.run("kubectl set env deployment/worker --from=secret/bbq-mailer --keys=token --prefix=KEDA_")
    assert Keda(namespace).poll() == (False, 0)


def test_three_nodes_answer_on_each_address_and_admit_a_pod_by_its_account(namespace):
    namespace.run(guide("Install"))
    namespace.connect()
    addresses = namespace.run("kubectl get pod bbq-1 -o jsonpath={.status.podIPs[*].ip}").split()
    families = ["ipv6" if ":" in address else "ipv4" for address in addresses]
    assert families == os.environ["IP_FAMILIES"].replace("dual", "ipv4 ipv6").split()
    for address in addresses:
        host = f"[{address}]" if ":" in address else address
        assert "bbq.v1.QueueService" in namespace.run(f"grpcurl -insecure '{host}:6789' list")

    enable, grant, pod = blocks(README, section="Pods without a secret")
    namespace.run(enable + grant.replace(":default:", f":{namespace.name}:"))
    # The pod can't have used this Secret.
    namespace.run("kubectl delete secret bbq-client")
    namespace.start_worker(yaml.safe_load(pod))
    namespace.assert_worker_gets("hello")

    in_worker = "kubectl exec worker -- env"
    for transport in ["http2", "http3"]:
        assert "mailer" in namespace.run(f"{in_worker} BBQ_TRANSPORT={transport} bbq info")
    assert "permission" in namespace.run(f"{in_worker} bbq publish jobs hello", succeeds=False)
    for_the_api = "BBQ_TOKEN_FILE=/var/run/secrets/kubernetes.io/serviceaccount/token"
    assert "`aud`" in namespace.run(f"{in_worker} {for_the_api} bbq info", succeeds=False)

    def info_as(account, succeeds):
        token = f"BBQ_TOKEN=$(kubectl create token {account} --audience bbq)"
        return namespace.run(f"BBQ_URL={namespace.url} BBQ_CA_FILE=ca.pem {token} bbq info", succeeds)

    assert "grants" in info_as("default", succeeds=False)
    info_as("mailer", succeeds=True)
    tokens = map(json.loads, namespace.run("kubectl exec bbq-0 -- bbq --json token list").splitlines())
    (mailer,) = (token["id"] for token in tokens if token["name"] == "mailer")
    namespace.run(f"kubectl exec bbq-0 -- bbq token revoke {mailer}")
    info_as("mailer", succeeds=False)
