"""Configures stock Envoy as Istio 1.30 configures a sidecar, and nft as Istio's init container does.

The chart's VirtualServices, DestinationRules and EnvoyFilter, and an AuthorizationPolicy, are translated field by field.
A field that has no translation here fails the test, so the chart cannot gain a setting that the test ignores.
"""

from ipaddress import IPv4Network, IPv6Network
from typing import NamedTuple


class Family(NamedTuple):
    """What differs between IPv4 and IPv6. A sidecar connects to its own pod from `source`."""

    nft: str
    wildcard: str
    source: str
    service: str
    pods: IPv4Network | IPv6Network


IPV4 = Family("ip", "0.0.0.0", "127.0.0.6", "10.96.0.10", IPv4Network("10.0.0.0/16"))
IPV6 = Family("ip6", "::", "::6", "fd96::10", IPv6Network("fd10::/64"))
DOMAIN = "default.svc.cluster.local"
# Istio's rules exempt Envoy's user and group. The test keeps the user, so that Envoy can read the test's files.
GROUP = 1337
OUTBOUND_PORT, INBOUND_PORT = 15001, 15006
EXTENSIONS = "type.googleapis.com/envoy.extensions."
HTTP_OPTIONS = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"
DEFAULT_RETRIES = {
    "attempts": 2,
    "retryOn": "connect-failure,refused-stream,unavailable,cancelled,retriable-status-codes",
}
UNLIMITED = dict.fromkeys(
    ["max_connections", "max_pending_requests", "max_requests", "max_retries"], 2**32 - 1
)


def interception(annotations, family):
    """The nft rules of a pod with these annotations."""
    excluded = annotations.get("traffic.sidecar.istio.io/excludeInboundPorts", "0")
    return f"""table {family.nft} sidecar {{
        chain inbound {{
            type nat hook prerouting priority -100
            tcp dport != {{ {excluded} }} redirect to :{INBOUND_PORT}
        }}
        chain outbound {{
            type nat hook output priority -100
            oifname != lo meta skgid != {GROUP} meta l4proto tcp redirect to :{OUTBOUND_PORT}
        }}
    }}"""


def endpoints(port, addresses):
    """The content of the file from which a sidecar learns the Service's ready pods."""
    assignment = {
        "@type": "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment",
        "cluster_name": f"service-{port}",
        "endpoints": [{"lb_endpoints": [{"endpoint": _address(each, port)} for each in addresses]}],
    }
    return {"resources": [assignment]}


def configuration(objects, authority, identity, endpoints_directory, is_strict, family):
    """Envoy's bootstrap for a workload. `objects` is a list of the cluster's objects, and `identity` is a SPIFFE ID."""
    key, certificate = ({"inline_string": pem.decode()} for pem in authority.issue(identity))
    tls = {
        "tls_certificates": [{"certificate_chain": certificate, "private_key": key}],
        "validation_context": {"trusted_ca": {"filename": str(authority.file)}},
    }
    upstream_tls = _typed(
        "transport_sockets.tls.v3.UpstreamTlsContext", common_tls_context=tls | {"alpn_protocols": ["istio"]}
    )
    downstream_tls = _typed(
        "transport_sockets.tls.v3.DownstreamTlsContext",
        common_tls_context=tls,
        require_client_certificate=True,
    )
    from_sidecar = {"upstream_bind_config": {"source_address": {"address": family.source, "port_value": 0}}}
    original = {"type": "ORIGINAL_DST", "lb_policy": "CLUSTER_PROVIDED"}
    clusters = [
        _cluster("pod", transport_socket=upstream_tls, **original),
        _cluster("local", **original, **from_sidecar),
    ]
    outbound = []
    inbound = [({}, [_tcp_proxy("local")])]
    policy = next(iter(_specs(objects, "AuthorizationPolicy")), None)
    if policy:
        inbound[0][1].insert(
            0, _typed("filters.network.rbac.v3.RBAC", stat_prefix="tcp", rules=_rbac(policy, "tcp"))
        )

    service, headless = (each for each in objects if each["kind"] == "Service")
    virtual_hosts, grpc_ports = [], set()
    for port in service["spec"]["ports"]:
        number, name = port["port"], f"service-{port['port']}"
        source = {"path_config_source": {"path": str(endpoints_directory / f"{number}.json")}}
        cluster = _cluster(
            name, type="EDS", lb_policy="LEAST_REQUEST", eds_cluster_config={"eds_config": source}
        )
        cluster["transport_socket"] = upstream_tls
        clusters.append(_customize(cluster, objects, service, port))
        if port["appProtocol"] == "grpc":
            local = _cluster(name + "-local", **original, **from_sidecar)
            clusters.append(_customize(local, objects, service, port))
            inbound.append(({"destination_port": number}, [_inbound_http(local["name"], policy)]))
            virtual_hosts.append(_outbound_host(name, objects, service, number))
            grpc_ports.add(number)
        else:
            prefix = {"address_prefix": family.service, "prefix_len": family.pods.max_prefixlen}
            match = {"destination_port": number, "prefix_ranges": [prefix]}
            outbound.append({"filter_chain_match": match, "filters": [_tcp_proxy(name)]})

    # A gRPC port has one listener for all addresses, which tells the Services apart by the call's authority.
    for port in headless["spec"]["ports"]:
        if port["port"] in grpc_ports:
            cluster = _cluster("headless", transport_socket=upstream_tls, **original)
            clusters.append(_customize(cluster, objects, headless, port))
            virtual_hosts.append(_outbound_host("headless", objects, headless, port["port"]))
            proxy = _http_proxy("outbound", virtual_hosts)
            outbound.append({"filter_chain_match": {"destination_port": port["port"]}, "filters": [proxy]})

    chains = []
    for match, filters in inbound:
        meshed = match | {"transport_protocol": "tls", "application_protocols": ["istio"]}
        chains.append({"filter_chain_match": meshed, "filters": filters, "transport_socket": downstream_tls})
        if not is_strict:
            for protocol in ("tls", "raw_buffer"):
                chains.append(
                    {"filter_chain_match": match | {"transport_protocol": protocol}, "filters": filters}
                )
    inspector = _typed("filters.listener.tls_inspector.v3.TlsInspector")
    to_pods = {"default_filter_chain": {"filters": [_tcp_proxy("pod")]}}
    listeners = [
        _listener(family, OUTBOUND_PORT, outbound) | to_pods,
        _listener(family, INBOUND_PORT, chains, inspector),
    ]
    return {
        "node": {"id": "sidecar", "cluster": "mesh"},
        "static_resources": {"listeners": listeners, "clusters": clusters},
    }


def _typed(kind, **fields):
    return {"name": kind, "typed_config": {"@type": EXTENSIONS + kind, **fields}}


def _address(host, port):
    return {"address": {"socket_address": {"address": host, "port_value": port}}}


def _listener(family, port, chains, *filters):
    original = _typed("filters.listener.original_dst.v3.OriginalDst")
    return _address(family.wildcard, port) | {
        "listener_filters": [original, *filters],
        "filter_chains": chains,
    }


def _cluster(name, **fields):
    return {"name": name, "connect_timeout": "10s", "circuit_breakers": {"thresholds": [UNLIMITED]}, **fields}


def _http2_options():
    explicit = {"http2_protocol_options": {}}
    return {HTTP_OPTIONS: {"@type": f"type.googleapis.com/{HTTP_OPTIONS}", "explicit_http_config": explicit}}


def _tcp_proxy(cluster):
    return _typed("filters.network.tcp_proxy.v3.TcpProxy", stat_prefix=cluster, cluster=cluster)


def _virtual_host(cluster, domains, route):
    # The deadline of a gRPC call applies, and no other timeout.
    unlimited = {
        "timeout": "0s",
        "max_stream_duration": {"max_stream_duration": "0s", "grpc_timeout_header_max": "0s"},
    }
    routes = [{"match": {"prefix": "/"}, "route": {"cluster": cluster} | unlimited | route}]
    return {"name": cluster, "domains": domains, "routes": routes}


def _outbound_host(cluster, objects, service, port):
    """Istio's `generateVirtualHostDomains` gives a headless Service the names of its pods too."""
    domains = [service["metadata"]["name"], _host(service)]
    if service["spec"].get("clusterIP") == "None":
        domains += [f"*.{domain}" for domain in domains]
    return _virtual_host(cluster, domains, {"retry_policy": _retry_policy(objects, _host(service), port)})


def _http_proxy(name, virtual_hosts, filters=(), **fields):
    return _typed(
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix=name,
        stream_idle_timeout="0s",
        http_filters=[*filters, _typed("filters.http.router.v3.Router")],
        route_config={"virtual_hosts": virtual_hosts, "ignore_port_in_host_matching": True},
        **fields,
    )


def _inbound_http(cluster, policy):
    return _http_proxy(
        cluster,
        [_virtual_host(cluster, ["*"], {})],
        [_typed("filters.http.rbac.v3.RBAC", rules=_rbac(policy, "http"))] if policy else [],
        forward_client_cert_details="APPEND_FORWARD",
        set_current_client_cert_details={"subject": True, "uri": True, "dns": True},
    )


def _only(fields, *known):
    assert fields.keys() <= set(known), f"no translation for {fields.keys() - set(known)}"
    return fields


def _specs(objects, kind):
    return [each["spec"] for each in objects if each["kind"] == kind]


def _host(service):
    return f"{service['metadata']['name']}.{DOMAIN}"


def _retry_policy(objects, host, port):
    retries = DEFAULT_RETRIES
    for virtual_service in _specs(objects, "VirtualService"):
        if host not in virtual_service["hosts"]:
            continue
        (route,) = _only(virtual_service, "hosts", "http")["http"]
        assert route["match"] == [{"port": port}]
        assert route["route"] == [{"destination": {"host": host, "port": {"number": port}}}]
        retries = _only(_only(route, "match", "route", "retries")["retries"], "attempts", "retryOn")
    return {
        "num_retries": retries["attempts"],
        "retry_on": retries["retryOn"],
        "retry_host_predicate": [_typed("retry.host.previous_hosts.v3.PreviousHostsPredicate")],
        "host_selection_retry_max_attempts": 5,
    }


def _customize(cluster, objects, service, port):
    """Applies the objects for this port of a Service to `cluster`, and returns it."""
    if port["appProtocol"] == "grpc":
        cluster["typed_extension_protocol_options"] = _http2_options()
    for rule in _specs(objects, "DestinationRule"):
        if rule["host"] == _host(service):
            _apply_destination_rule(cluster, rule, port["port"])
    for envoy_filter in _specs(objects, "EnvoyFilter"):
        _apply_envoy_filter(cluster, envoy_filter, {"service": _host(service), "portNumber": port["port"]})
    return cluster


def _apply_destination_rule(cluster, rule, port):
    """The pool's settings apply to the callers' sidecars and to the node's, and outlier detection only to the former."""
    policy = _only(rule, "host", "trafficPolicy")["trafficPolicy"]
    if "portLevelSettings" in policy:
        (policy,) = _only(policy, "portLevelSettings")["portLevelSettings"]
        assert policy["port"] == {"number": port}
    _only(policy, "port", "connectionPool", "outlierDetection")
    pool = _only(policy["connectionPool"], "tcp")
    cluster["connect_timeout"] = _only(pool["tcp"], "connectTimeout")["connectTimeout"]
    if cluster["type"] == "EDS":
        names = {
            "splitExternalLocalOriginErrors": "split_external_local_origin_errors",
            "consecutiveLocalOriginFailures": "consecutive_local_origin_failure",
            "consecutive5xxErrors": "consecutive_5xx",
            "maxEjectionPercent": "max_ejection_percent",
            "interval": "interval",
            "baseEjectionTime": "base_ejection_time",
        }
        detection = {names[name]: value for name, value in policy["outlierDetection"].items()}
        cluster["outlier_detection"] = detection | {
            "enforcing_consecutive_5xx": 100 if detection["consecutive_5xx"] else 0,
            "enforcing_success_rate": 0,
            "enforcing_local_origin_success_rate": 0,
        }
        cluster["common_lb_config"] = {"healthy_panic_threshold": {"value": 0}}


def _apply_envoy_filter(cluster, envoy_filter, match):
    for patch in envoy_filter["configPatches"]:
        assert (patch["applyTo"], patch["patch"]["operation"]) == ("CLUSTER", "MERGE")
        # Without a context, the patch applies to the callers' sidecars and to the node's.
        if _only(patch["match"], "cluster")["cluster"] == match:
            # A merge replaces the entries of a map.
            cluster |= _only(patch["patch"]["value"], "typed_extension_protocol_options")


def _rbac(policy, protocol):
    """An ALLOW policy. On a TCP port, Istio leaves out the rules that have paths."""
    policies = {}
    for number, rule in enumerate(policy["rules"]):
        ((source,), (target,)) = rule["from"], rule["to"]
        operation = _only(target["operation"], "ports", "paths")
        required = [[{"destination_port": int(port)} for port in operation["ports"]]]
        if "paths" in operation:
            if protocol == "tcp":
                continue
            required.append([{"url_path": {"path": _matcher(path)}} for path in operation["paths"]])
        policies[str(number)] = {
            "permissions": [{"and_rules": {"rules": [{"or_rules": {"rules": each}} for each in required]}}],
            "principals": [
                {"authenticated": {"principal_name": _matcher(f"spiffe://{name}")}}
                for name in _only(source["source"], "principals")["principals"]
            ],
        }
    return {"policies": policies}


def _matcher(pattern):
    return {"prefix": pattern[:-1]} if pattern.endswith("*") else {"exact": pattern}
