"""The chart's pods, behind their Service."""

import json
import shutil

import pytest
from application import Application
from chart import HELM, Release, render


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_rolling_restart_fails_no_call_and_loses_no_message(nodes, tmp_path, cleanup):
    release = Release(tmp_path, nodes, cleanup)
    application = Application(release, release.profile, "orders", cleanup)
    release.roll()
    application.handled_each_message_once()


def assert_leads_with_message(release, pod, node_id):
    """Proves that the pod has the cluster's data, and has no cluster of its own."""
    pod.wait_until_ready()
    release.wait_until_whole()
    assert f"node {node_id} is the leader" in release.bbq("cluster", "transfer-leader", str(node_id))
    assert json.loads(release.bbq("--json", "queue", "show", "jobs"))["ready"] == 1
    assert (pod.directory / "bbq-data/ca.pem").read_text() == release.ca.read_text()


@pytest.mark.parametrize("number", [0, 2])
def test_a_pod_that_lost_its_volume_rejoins_by_itself(number, tmp_path, cleanup):
    release = Release(tmp_path, 3, cleanup)
    release.admin.publish("jobs", "hello")
    # The saved identities do not depend on the CA.
    release.ca.write_text(release.bbq("cluster", "rotate-ca"))
    release.bbq("cluster", "rotate-ca", "--finish")
    pod = release.pods[number]
    pod.lose_volume()
    pod.start()
    assert_leads_with_message(release, pod, number + 1)
    assert release.node_ids() == [1, 2, 3]


def test_a_first_pod_without_its_volume_waits_for_the_others_after_a_power_loss(tmp_path, cleanup):
    release = Release(tmp_path, 3, cleanup)
    release.admin.publish("jobs", "hello")
    first, *others = release.pods
    for pod in release.pods:
        pod.kill()
    first.lose_volume()
    first.start()
    first.wait_until_logged("asking the other nodes for a snapshot")
    for pod in others:
        pod.start()
    assert_leads_with_message(release, first, 1)


def test_a_removed_pod_stays_out_until_setup_lets_it_join_as_a_new_node(tmp_path, cleanup):
    release = Release(tmp_path, 3, cleanup)
    release.admin.publish("jobs", "hello")
    first = release.pods[0]
    release.bbq("cluster", "transfer-leader", "2")
    release.bbq("cluster", "remove", "1")
    first.lose_volume()
    first.start()
    first.wait_until_logged("was removed from its cluster")

    shutil.rmtree(release.identities)
    first.lose_volume()
    first.start()
    first.wait_until_logged("waiting for deploy/helm/setup")
    release.setup()
    assert_leads_with_message(release, first, 4)
    assert release.node_ids() == [2, 3, 4]


def test_one_node_becomes_three_and_no_pod_ever_keeps_the_admin_token(tmp_path, cleanup):
    release = Release(tmp_path, 1, cleanup)
    release.admin.publish("jobs", "hello")
    release.pods[0].stop()
    release.pods[0].start()
    release.scale(3)
    assert_leads_with_message(release, release.pods[2], 3)
    for pod in release.pods:
        pod.stop()
    for directory in [pod.directory for pod in release.pods] + [release.identities, tmp_path / "etc"]:
        files = [path for path in directory.rglob("*") if path.is_file()]
        assert files and not [path for path in files if path.name == "client.toml" or release.profile.token.encode() in path.read_bytes()]


def test_a_change_of_quotas_restarts_no_pod():
    plain, with_quotas, with_config = (
        render("--set-literal", value) for value in ["config=", "quotas=quotas.tokens.a.calls = 1", "config=drain_timeout_ms = 1"]
    )
    assert with_quotas["ConfigMap"]["data"]["bbq.toml"] == "quotas.tokens.a.calls = 1"
    assert with_quotas["StatefulSet"] == plain["StatefulSet"] != with_config["StatefulSet"]


def test_the_server_mounts_no_secret():
    pod = render("--set", "nodes=3")["StatefulSet"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    assert [mount["name"] for mount in container["volumeMounts"]] == ["data", "config"]
    (init,) = pod["initContainers"]
    assert {"name": "identities", "mountPath": "/etc/bbq-identities", "readOnly": True} in init["volumeMounts"]
    assert [volume["secret"]["secretName"] for volume in pod["volumes"] if "secret" in volume] == ["bbq-identities"]


def test_existing_secrets_and_variables_reach_the_container():
    pod = render("--values", HELM / "every-option.yaml")["StatefulSet"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    assert {"name": "clients", "secret": {"secretName": "client-ca"}} in pod["volumes"]
    assert {"name": "clients", "mountPath": "/etc/bbq-clients", "readOnly": True} in container["volumeMounts"]
    assert {"name": "BBQ_DRAIN_TIMEOUT_MS", "value": "20000"} in container["env"]
