"""The packaged chart on a real Kubernetes, with the commands of its README. Run it with machines/kubernetes."""

import json
import os
import socket
import ssl
import urllib.error
import urllib.request

import pytest
from application import Application
from certificates import Authority
from kube import guide
from launcher import eventually


def test_under_load_it_grows_is_upgraded_and_survives_a_lost_volume_and_an_eviction(namespace, cleanup):
    namespace.run(
        "helm install bbq $chart --set image.tag=old --wait; kubectl exec bbq-0 -- bbq queue create jobs"
    )
    profile = namespace.connect()
    namespace.start_worker()
    namespace.admin.ensure_queue("backlog")
    namespace.admin.publish_all("backlog", [os.urandom(1000) for _ in range(5000)])
    application = Application(namespace, profile, "orders", cleanup)

    def check(step, ids):
        assert sorted(member["node"] for member in namespace.members()) == ids
        application.goes_on()
        namespace.assert_worker_gets(step)
        assert namespace.stats("backlog").ready == 5000

    namespace.run(guide("Upgrade and grow"))
    check("grown", [1, 2, 3])

    old_version = namespace.members()[0]["cluster_version"]
    # This upgrade changes the image by forgetting its tag, and forgets the number of nodes too.
    namespace.run("helm upgrade bbq $chart --set config=cluster.version_delay_ms=5000 --wait")
    assert (
        namespace.run("kubectl get pods -l app.kubernetes.io/name=bbq -o jsonpath={..spec..image}").split()
        == ["bbq:0.1.0"] * 3
    )
    [new_version] = {member["max_cluster_version"] for member in namespace.members()}
    assert new_version >= old_version
    eventually(
        "the cluster version to rise", lambda: namespace.members()[0]["cluster_version"] == new_version
    )
    print(f"from cluster version {old_version} to {new_version}")
    check("upgraded", [1, 2, 3])
    assert "set nodes=3" in namespace.run("helm upgrade bbq $chart --set nodes=1", succeeds=False)

    def evict(pod, succeeds=True):
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
        path = f"/api/v1/namespaces/{namespace.name}/pods/{pod}/eviction"
        return namespace.run(f"echo '{eviction}' | kubectl create --raw {path} -f -", succeeds)

    def uid():
        return namespace.run("kubectl get pod bbq-0 --ignore-not-found -o jsonpath={.metadata.uid}")

    evicted = uid()
    evict("bbq-0")
    assert "disruption budget" in evict("bbq-1", succeeds=False)
    eventually("a new pod", lambda: uid() not in ["", evicted])
    namespace.run("kubectl wait --for=condition=Ready --timeout=300s pod/bbq-0")
    check("evicted", [1, 2, 3])
    application.handled_each_message_once()

    # The leader loses its machine without warning.
    application = Application(namespace, profile, "mails", cleanup)
    lost = next(member["node"] for member in namespace.members() if "bbq-1." in member["address"])
    namespace.run(f"kubectl exec bbq-0 -- bbq cluster transfer-leader {lost}")
    namespace.run(guide("A lost volume").replace("delete pod bbq-1", "delete pod bbq-1 --grace-period=1"))
    check("replaced", sorted({1, 2, 3, 4} - {lost}))
    application.handled_each_message()


def test_three_nodes_come_back_from_a_lost_majority_a_backup_and_an_uninstall(namespace):
    namespace.run(guide("Install"))
    namespace.connect()
    assert len(namespace.members()) == 3
    namespace.admin.publish("jobs", "in the backup")
    namespace.run(guide("Back up"))
    assert (namespace.directory / "bbq.backup").stat().st_mode & 0o077 == 0
    namespace.admin.publish("jobs", "after the backup")
    assert "stop the servers first" in namespace.run(guide("Restore a backup"), succeeds=False)
    namespace.run("kubectl exec bbq-0 -- rm -r restored")
    namespace.members()

    namespace.run(
        "kubectl delete pvc data-bbq-0 data-bbq-1 --wait=false; kubectl delete pod bbq-0 bbq-1 --grace-period=1"
    )
    namespace.run(
        guide("Stop the servers") + guide("Recover from a lost majority") + guide("Start the servers")
    )
    assert namespace.drain() == [b"in the backup", b"after the backup"]

    namespace.run(guide("Stop the servers") + guide("Restore a backup") + guide("Start the servers"))
    namespace.run(
        "helm uninstall bbq; kubectl wait --for=delete --timeout=120s pods --all; helm install bbq $chart --wait"
    )
    assert len(namespace.members()) == 3
    assert namespace.drain() == [b"in the backup"]


def test_without_helms_state_it_forms_a_cluster_and_a_second_render_changes_nothing(namespace):
    commands = guide("Install without Helm's state")
    namespace.run(commands)
    namespace.run(commands[commands.index("helm template") :])
    assert namespace.run("kubectl get statefulset bbq -o jsonpath={.metadata.generation}") == "1"
    assert "immutable" in namespace.run(
        "for _ in 1 2; do helm template other $chart -s templates/secrets.yaml | kubectl apply -f -; done",
        succeeds=False,
    )
    assert len(namespace.members()) == 3
    namespace.connect()
    namespace.admin.ensure_queue("jobs")
    namespace.start_worker()
    namespace.assert_worker_gets("hello")
    # Python's default context is stricter about a CA than our clients are.
    host, strict = (
        f"bbq.{namespace.name}.svc",
        ssl.create_default_context(cafile=namespace.directory / "ca.pem"),
    )
    with strict.wrap_socket(socket.create_connection((host, 6789)), server_hostname=host) as connection:
        assert connection.getpeercert()
    namespace.run(guide("A token for each application"))
    mailer = f"BBQ_URL={namespace.url} BBQ_CA_FILE=ca.pem BBQ_TOKEN_FILE=token bbq"
    namespace.run(f"{mailer} queue create mails/out")
    namespace.run(f"{mailer} queue purge jobs", succeeds=False)


def test_an_own_certificate_serves_a_cluster_its_page_and_sqs_in_a_mesh(namespace):
    host = f"bbq.{namespace.name}.svc"
    authority = Authority(namespace.directory)
    for name, content in zip(["tls.key", "tls.crt"], authority.issue(host)):
        (namespace.directory / name).write_bytes(content)
    namespace.run(f"""
        kubectl create secret tls own --key tls.key --cert tls.crt
        helm install bbq $chart --wait --set-file tls.ca={authority.file} \\
            --set nodes=3,tls.existingSecret=own,sqs.enabled=true,web.expose=true,mesh=true""")
    assert len(namespace.members()) == 3
    namespace.connect()
    namespace.admin.ensure_queue("jobs")
    https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=authority.file))
    browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), https)
    assert b"<html" in browser.open(f"https://{host}:6791/").read()
    with pytest.raises(urllib.error.HTTPError) as unsigned:
        browser.open(f"https://{host}:9324/", b"Action=ListQueues")
    assert b"MissingAuthenticationToken" in unsigned.value.read()
    namespace.run("helm upgrade bbq $chart --reuse-values --set mesh=false --dry-run=server >/dev/null")
    # No UDP socket has the port 6789.
    assert namespace.run("kubectl exec bbq-0 -- sh -c 'grep -c :1A85 /proc/net/udp || true'") == "0\n"


def test_changes_that_would_split_the_queue_or_lock_clients_out_are_refused(namespace):
    namespace.run(
        "helm install bbq $chart --server-side=false --wait; kubectl scale statefulset bbq --replicas=2"
    )
    eventually("the second pod to fail", lambda: "nodes=3" in namespace.run("kubectl logs bbq-1 || true"))
    namespace.run("kubectl scale statefulset bbq --replicas=1")
    assert "never joined" in namespace.run("helm upgrade bbq $chart", succeeds=False)
    namespace.run("kubectl delete pvc data-bbq-1")
    assert "delete the Service" in namespace.run("helm upgrade bbq $chart --set mesh=true", succeeds=False)
    assert "delete the Service" in namespace.run(
        "helm upgrade bbq $chart --set service.type=LoadBalancer", succeeds=False
    )
    assert "another CA" in namespace.run("helm upgrade bbq $chart --set tls.ca=other", succeeds=False)
    namespace.run("kubectl delete service bbq; helm upgrade bbq $chart --set mesh=true --wait")
    assert namespace.run("kubectl get service bbq -o jsonpath={.spec.ports[*].protocol}") == "TCP"
    namespace.run("helm uninstall bbq; kubectl delete secret bbq bbq-client")
    assert "restore that Secret" in namespace.run("helm install bbq $chart", succeeds=False)
