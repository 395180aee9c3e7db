"""What the chart renders. test_kubernetes.py installs it."""

import re
import subprocess

import pytest
import yaml
from chart import CHART, DEPLOY, helm_template, render
from pages import blocks

EVERY_OPTION = ["--values", DEPLOY / "helm/every-option.yaml"]
PLAINTEXT = ["--set", "mesh=true,plaintext=true"]


def test_a_change_of_quotas_restarts_no_pod():
    plain, with_quotas, with_config = (
        render("--set-literal", value)
        for value in ["config=", "quotas=quotas.tokens.a.calls = 1", "config=drain_timeout_ms = 1"]
    )
    assert with_quotas["ConfigMap"]["data"]["bbq.toml"] == "quotas.tokens.a.calls = 1"
    assert with_quotas["StatefulSet"] == plain["StatefulSet"] != with_config["StatefulSet"]


def test_the_usual_values_reach_the_pod():
    objects = render(*EVERY_OPTION)
    values = yaml.safe_load(EVERY_OPTION[1].read_text())
    template = objects["StatefulSet"]["spec"]["template"]
    pod = template["spec"]
    (container,) = pod["containers"]
    for key in ["affinity", "nodeSelector", "tolerations", "priorityClassName", "imagePullSecrets"]:
        assert pod[key] == values[key]
    assert template["metadata"]["labels"].items() >= {"team": "platform", "tier": "data"}.items()
    assert all(found["metadata"]["labels"]["team"] == "platform" for found in objects.values())
    assert pod["serviceAccountName"] == objects["ServiceAccount"]["metadata"]["name"] == "queue-account"
    assert "runAsUser" not in pod["securityContext"]
    assert (
        values["extraVolumes"][0] in pod["volumes"]
        and values["extraVolumeMounts"][0] in container["volumeMounts"]
    )
    assert [variable["value"] for variable in container["env"] if variable["name"] == "BBQ_LISTEN"] == [
        "0.0.0.0:6789"
    ]
    assert "Secret" not in objects


def test_only_a_single_node_creates_its_data_without_peers():
    one, three, stopped = (
        render("--set", value)["StatefulSet"]["spec"]["template"]["spec"]
        for value in ["nodes=1", "nodes=3", "maintenance=true"]
    )
    assert one["initContainers"][0]["env"] == one["containers"][0]["env"]
    assert "initContainers" not in three and "initContainers" not in stopped


def test_the_service_and_the_network_policy_have_the_ports_that_are_on():
    def names(ports):
        return {f"{port['protocol']} {port['port']}" for port in ports}

    tunnels = {"TCP 4143", "TCP 15008"}
    for options, expected, of_the_mesh in [
        ([], {"TCP 6789", "UDP 6789"}, set()),
        (EVERY_OPTION, {"TCP 6789", "TCP 9324", "TCP 6791"}, tunnels),
        (PLAINTEXT, {"TCP 6789", "TCP 6788"}, tunnels),
    ]:
        objects = render(*options)
        assert names(objects["Service"]["spec"]["ports"]) == expected
        assert names(objects["NetworkPolicy"]["spec"]["ingress"][0]["ports"]) == expected | of_the_mesh


@pytest.mark.parametrize(
    ("values", "protocols"),
    [
        ("service.type=LoadBalancer", {"TCP"}),
        ("service.type=LoadBalancer,service.http3=true", {"TCP", "UDP"}),
        ("service.type=NodePort", {"TCP", "UDP"}),
        ("service.http3=false", {"TCP"}),
    ],
)
def test_a_load_balancer_has_udp_only_on_request(values, protocols):
    objects = render("--set", values)
    assert {port["protocol"] for port in objects["Service"]["spec"]["ports"]} == protocols
    # Clients with discovery call the pods directly.
    assert {"protocol": "UDP", "port": 6789} in objects["NetworkPolicy"]["spec"]["ingress"][0]["ports"]


@pytest.mark.parametrize("host, url", [("2001:db8::1", "[2001:db8::1]"), ("bbq.test", "bbq.test")])
def test_the_url_has_the_host_of_an_own_certificate(host, url):
    assert f"https://{url}:6789" in str(render("--set", f"tls.existingSecret=own,tls.host={host}"))


def test_the_nodes_get_a_token_for_kubernetes_only_with_pod_tokens():
    def projected(*options):
        pod = render(*options)["StatefulSet"]["spec"]["template"]["spec"]
        assert pod["automountServiceAccountToken"] is False
        return [volume["name"] for volume in pod["volumes"] if "projected" in volume]

    assert projected() == []
    assert projected("--set", "podTokens.issuer=https://a,config=jwt.leeway_ms = 1") == ["kubernetes"]


def test_in_a_mesh_the_metrics_bypass_the_sidecar_beside_the_ports_of_the_user():
    def annotations(*options):
        return render(*options)["StatefulSet"]["spec"]["template"]["metadata"]["annotations"]

    istio, linkerd = "traffic.sidecar.istio.io/excludeInboundPorts", "config.linkerd.io/skip-inbound-ports"
    assert annotations().keys() == {"checksum/config"}
    meshed = annotations("--set", "mesh=true", "--set-json", f'podAnnotations={{"{istio}": "9000"}}')
    assert (meshed[istio], meshed[linkerd]) == ("9000,6790", "6790")


def test_the_objects_of_istio_come_with_plaintext_unless_the_mesh_is_another():
    kinds = {"VirtualService", "DestinationRule", "EnvoyFilter"}
    assert not kinds & render("--set", "mesh=true").keys()
    assert not kinds & render(*PLAINTEXT, "--set", "istio.enabled=false").keys()
    objects = render(*PLAINTEXT, "--namespace", "shop")
    assert objects["DestinationRule"]["spec"]["host"] == "bbq.shop.svc.cluster.local"
    # Releases of the same name in other namespaces put their filters into the same namespace.
    metadata = objects["EnvoyFilter"]["metadata"]
    assert (metadata["namespace"], metadata["name"]) == ("istio-system", "bbq.shop")


def test_the_plaintext_port_stays_declared_as_grpc_when_it_is_turned_off():
    _, nodes = yaml.safe_load_all(helm_template("-s", "templates/services.yaml").stdout)
    assert {"name": "grpc", "protocol": "TCP", "port": 6788, "appProtocol": "grpc"} in nodes["spec"]["ports"]


def test_the_values_in_the_guide_for_meshes_render():
    commands = "".join(blocks("docs/operations/mesh.md", language="sh"))
    tls, plaintext, identity = re.findall(r"--set (?!image)(\S+)", commands)
    assert "VirtualService" not in render("--set", tls)
    assert "VirtualService" in render("--set", plaintext, "--set", identity)


def test_it_is_a_subchart_with_an_alias_and_a_condition(tmp_path):
    dependency = {"name": "bbq", "alias": "queue", "version": "*", "condition": "queue.enabled"}
    (tmp_path / "Chart.yaml").write_text(
        yaml.dump({"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": [dependency]})
    )
    subprocess.run(["helm", "package", CHART, "--destination", tmp_path / "charts"], check=True)
    objects = render("--set", "queue.enabled=true,queue.nodes=3,global.region=north", chart=tmp_path)
    assert (objects["StatefulSet"]["metadata"]["name"], objects["StatefulSet"]["spec"]["replicas"]) == (
        "bbq-queue",
        3,
    )


@pytest.mark.parametrize(
    ("value", "remedy"),
    [
        ("nodes=2", "nodes"),
        ("existingSecret=mine", "requires `nodes`"),
        ("bootstrap=false", "needs nodes=3"),
        ("config=[sqs]", "sqs.enabled=true"),
        ("serviceMonitor.enabled=true", "networkPolicy.metrics"),
        ("replicas=3", "replicas"),
        ("plaintext=true", "mesh=true"),
        ("mesh=true,service.http3=true", "mesh=false"),
        ("podTokens.issuer=https://a,config=jwt.issuer = 'https://b'", "one issuer"),
        ("podTokens.issuer=https://a,config=[jwt]\nissuer = 'https://b'", "one issuer"),
        ("podTokens.issuer=https://a,extraEnv[0].name=BBQ_JWT__ISSUER", "one issuer"),
        ("mesh=true,plaintext=true,service.type=LoadBalancer", "ClusterIP"),
        ("mesh=true,istio.identity=true", "needs plaintext=true"),
        ("mesh=true,plaintext=true,istio.enabled=false,istio.identity=true", "istio.enabled=true"),
    ],
)
def test_values_that_would_not_work_are_refused(value, remedy):
    result = helm_template("--set", value)
    assert result.returncode != 0 and remedy in result.stderr


@pytest.mark.parametrize("release", ["123", "a.b", "x" * 53])
def test_every_release_name_gives_a_valid_service(release):
    text = subprocess.check_output(
        ["helm", "template", release, CHART, "--kube-version", "1.34.0", "-s", "templates/services.yaml"]
    )
    assert all(
        re.fullmatch("[a-z][-a-z0-9]{0,62}", found["metadata"]["name"]) for found in yaml.safe_load_all(text)
    )


def target_labels(endpoint, namespace):
    """The labels that the Prometheus operator gives a pod behind a ServiceMonitor."""
    labels = {
        "job": "bbq-nodes",
        "service": "bbq-nodes",
        "namespace": namespace,
        "pod": "bbq-0",
        "instance": "10.0.0.1:6790",
    }
    discovered = {"__meta_kubernetes_namespace": namespace, "__meta_kubernetes_pod_name": "bbq-0"}
    for rule in endpoint.get("relabelings", []):
        joined = rule.get("separator", ";").join(discovered[name] for name in rule.get("sourceLabels", []))
        labels[rule["targetLabel"]] = rule.get("replacement", joined)
    return labels


def test_every_alert_fires_under_the_labels_of_the_service_monitor(tmp_path):
    (endpoint,) = render(*EVERY_OPTION)["ServiceMonitor"]["spec"]["endpoints"]

    def scraped(series, namespace):
        own = dict(re.findall(r'(\w+)="([^"]*)"', series))
        own.pop("job", None)
        target = target_labels(endpoint, namespace)
        labels = target | own if endpoint.get("honorLabels") else own | target
        return (
            series.partition("{")[0]
            + "{"
            + ",".join(f'{name}="{value}"' for name, value in labels.items())
            + "}"
        )

    tests = yaml.safe_load((DEPLOY / "prometheus/rules_test.yaml").read_text())
    every_alert = tests["tests"][0]
    for entry in every_alert["input_series"]:
        entry["series"] = scraped(entry["series"], "shop")
    # The backups of another release don't count.
    every_alert["input_series"].append(
        {"series": scraped("bbq_last_backup_timestamp_seconds", "other"), "values": "0+60x120"}
    )
    every_alert["promql_expr_test"].append(
        {
            "expr": 'group by (namespace) (ALERTS{alertname="BbqDiskShareNearlyUsed"})',
            "eval_time": "2h",
            "exp_samples": [{"labels": '{namespace="mail"}', "value": 1}],
        }
    )
    tests |= {"tests": [every_alert], "rule_files": [str(DEPLOY / "prometheus/rules.yaml")]}
    (tmp_path / "test.yaml").write_text(yaml.dump(tests))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yaml"], check=True)
