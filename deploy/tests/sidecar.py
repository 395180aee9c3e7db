"""Configures stock Envoy as Istio 1.30 configures a sidecar, and nft as Istio's init container does.

The chart's VirtualService, DestinationRule and EnvoyFilter, and an AuthorizationPolicy, are translated field by field.
A field that has no translation here fails the test, so the chart cannot gain a setting that the test ignores.
"""

SERVICE_ADDRESS = "10.96.0.10"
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


def interception(annotations):
    """The nft rules of a pod with these annotations."""
    excluded = annotations.get("traffic.sidecar.istio.io/excludeInboundPorts", "0")
    return f"""table ip sidecar {{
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


def configuration(objects, authority, identity, endpoints_directory, is_strict):
    """Envoy's bootstrap for a workload. `objects` are the cluster's objects by kind, and `identity` is a SPIFFE ID."""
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
    from_sidecar = {"upstream_bind_config": {"source_address": {"address": "127.0.0.6", "port_value": 0}}}
    original = {"type": "ORIGINAL_DST", "lb_policy": "CLUSTER_PROVIDED"}
    clusters = [
        _cluster("pod", transport_socket=upstream_tls, **original),
        _cluster("local", **original, **from_sidecar),
    ]
    outbound = []
    inbound = [({}, [_tcp_proxy("local")])]
    policy = objects.get("AuthorizationPolicy")
    if policy:
        inbound[0][1].insert(
            0, _typed("filters.network.rbac.v3.RBAC", stat_prefix="tcp", rules=_rbac(policy, "tcp"))
        )

    for port in objects["Service"]["spec"]["ports"]:
        number, name = port["port"], f"service-{port['port']}"
        source = {"path_config_source": {"path": str(endpoints_directory / f"{number}.json")}}
        cluster = _cluster(
            name, type="EDS", lb_policy="LEAST_REQUEST", eds_cluster_config={"eds_config": source}
        )
        cluster["transport_socket"] = upstream_tls
        proxy = _tcp_proxy(name)
        if port["appProtocol"] == "grpc":
            local = _cluster(name + "-local", **original, **from_sidecar)
            for each in (cluster, local):
                each["typed_extension_protocol_options"] = _http2_options()
            _apply_destination_rule(local, objects.get("DestinationRule"))
            _apply_envoy_filter(local, objects.get("EnvoyFilter"), number)
            clusters.append(local)
            inbound.append(({"destination_port": number}, [_inbound_http(local["name"], policy)]))
            proxy = _http_proxy(name, {"retry_policy": _retry_policy(objects.get("VirtualService"), number)})
        _apply_destination_rule(cluster, objects.get("DestinationRule"))
        _apply_envoy_filter(cluster, objects.get("EnvoyFilter"), number)
        clusters.append(cluster)
        match = {
            "destination_port": number,
            "prefix_ranges": [{"address_prefix": SERVICE_ADDRESS, "prefix_len": 32}],
        }
        outbound.append({"filter_chain_match": match, "filters": [proxy]})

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
    listeners = [_listener(OUTBOUND_PORT, outbound) | to_pods, _listener(INBOUND_PORT, chains, inspector)]
    return {
        "node": {"id": "sidecar", "cluster": "mesh"},
        "static_resources": {"listeners": listeners, "clusters": clusters},
    }


def _typed(kind, **fields):
    return {"name": kind, "typed_config": {"@type": EXTENSIONS + kind, **fields}}


def _address(host, port):
    return {"address": {"socket_address": {"address": host, "port_value": port}}}


def _listener(port, chains, *filters):
    original = _typed("filters.listener.original_dst.v3.OriginalDst")
    return _address("0.0.0.0", port) | {"listener_filters": [original, *filters], "filter_chains": chains}


def _cluster(name, **fields):
    return {"name": name, "connect_timeout": "10s", "circuit_breakers": {"thresholds": [UNLIMITED]}, **fields}


def _http2_options():
    explicit = {"http2_protocol_options": {}}
    return {HTTP_OPTIONS: {"@type": f"type.googleapis.com/{HTTP_OPTIONS}", "explicit_http_config": explicit}}


def _tcp_proxy(cluster):
    return _typed("filters.network.tcp_proxy.v3.TcpProxy", stat_prefix=cluster, cluster=cluster)


def _http_proxy(cluster, route, filters=(), **fields):
    # The deadline of a gRPC call applies, and no other timeout.
    unlimited = {
        "timeout": "0s",
        "max_stream_duration": {"max_stream_duration": "0s", "grpc_timeout_header_max": "0s"},
    }
    routes = [{"match": {"prefix": "/"}, "route": {"cluster": cluster} | unlimited | route}]
    return _typed(
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix=cluster,
        stream_idle_timeout="0s",
        http_filters=[*filters, _typed("filters.http.router.v3.Router")],
        route_config={"virtual_hosts": [{"name": cluster, "domains": ["*"], "routes": routes}]},
        **fields,
    )


def _inbound_http(cluster, policy):
    return _http_proxy(
        cluster,
        {},
        [_typed("filters.http.rbac.v3.RBAC", rules=_rbac(policy, "http"))] if policy else [],
        forward_client_cert_details="APPEND_FORWARD",
        set_current_client_cert_details={"subject": True, "uri": True, "dns": True},
    )


def _only(fields, *known):
    assert fields.keys() <= set(known), f"no translation for {fields.keys() - set(known)}"
    return fields


def _retry_policy(virtual_service, port):
    retries = DEFAULT_RETRIES
    if virtual_service:
        (route,) = _only(virtual_service["spec"], "hosts", "http")["http"]
        assert route["match"] == [{"port": port}]
        retries = _only(_only(route, "match", "route", "retries")["retries"], "attempts", "retryOn")
    return {
        "num_retries": retries["attempts"],
        "retry_on": retries["retryOn"],
        "retry_host_predicate": [_typed("retry.host.previous_hosts.v3.PreviousHostsPredicate")],
        "host_selection_retry_max_attempts": 5,
    }


def _apply_destination_rule(cluster, rule):
    """The pool's settings apply to the callers' sidecars and to the node's, and outlier detection only to the former."""
    if not rule:
        return
    policy = _only(
        _only(rule["spec"], "host", "trafficPolicy")["trafficPolicy"], "connectionPool", "outlierDetection"
    )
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


def _apply_envoy_filter(cluster, envoy_filter, port):
    for patch in envoy_filter["spec"]["configPatches"] if envoy_filter else []:
        assert (patch["applyTo"], patch["patch"]["operation"]) == ("CLUSTER", "MERGE")
        # Without a context, the patch applies to the callers' sidecars and to the node's.
        if _only(patch["match"], "cluster")["cluster"]["portNumber"] == port:
            # A merge replaces the entries of a map.
            cluster |= _only(patch["patch"]["value"], "typed_extension_protocol_options")


def _rbac(policy, protocol):
    """An ALLOW policy. On a TCP port, Istio leaves out the rules that have paths."""
    policies = {}
    for number, rule in enumerate(policy["spec"]["rules"]):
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
