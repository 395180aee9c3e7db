"""Runs Envoy with a file from deploy/envoy. It replaces the addresses and the CA, and adds the admin port."""

import json
import subprocess
from pathlib import Path

import grpc
import yaml
from bbq_client import Profile, proto
from launcher import HOST, TIMEOUT, eventually, free_port
from network import fetch

FILES = Path(__file__).parent.parent / "envoy"


def _address(port):
    return {"address": {"socket_address": {"address": HOST, "port_value": port}}}


def _manager(listener):
    return listener["filter_chains"][0]["filters"][0]["typed_config"]


def routes(listener):
    return _manager(listener)["route_config"]["virtual_hosts"][0]["routes"]


def _count(admin_port, name):
    return int(fetch(admin_port, f"/stats?filter=^{name}$", timeout=TIMEOUT).split()[-1])


def _keep_only_defaults(listener, cluster):
    route = {"match": {"prefix": "/"}, "route": {"cluster": "bbq", "timeout": "0s"}}
    _manager(listener)["route_config"] = {
        "virtual_hosts": [{"name": "bbq", "domains": ["*"], "routes": [route]}]
    }
    del listener["tcp_keepalive"], _manager(listener)["stream_idle_timeout"]
    del _manager(listener)["http2_protocol_options"]
    del cluster["connect_timeout"], cluster["circuit_breakers"], cluster["outlier_detection"]
    (options,) = cluster["typed_extension_protocol_options"].values()
    options["explicit_http_config"] = dict.fromkeys(options["explicit_http_config"], {})


def _endpoints(ports):
    return [{"lb_endpoints": [{"endpoint": _address(port)} for port in ports]}]


def _start(config, admin_port, cleanup):
    """Returns the process once it is ready."""
    config = json.dumps(config | {"admin": _address(admin_port)})
    flags = "--concurrency 1 --disable-hot-restart --drain-strategy immediate --log-level warning".split()
    process = cleanup.enter_context(subprocess.Popen(["envoy", *flags, "--config-yaml", config]))
    cleanup.callback(process.kill)
    eventually("Envoy", lambda: process.poll() is not None or fetch(admin_port, "/ready"))
    assert process.poll() is None, "Envoy refused its configuration"
    return process


def end_mutual_tls(listener, clusters, authority, identity, forwarding="SANITIZE_SET", header_format="JSON"):
    """Applies the settings in docs/operations/mesh.md. Envoy's own certificate is for `identity`."""
    key, certificate = ({"inline_string": pem.decode()} for pem in authority.issue(identity))
    own = {"tls_certificates": [{"certificate_chain": certificate, "private_key": key}]}
    trusted = {"trusted_ca": {"filename": str(authority.file)}}
    (chain,) = listener["filter_chains"]
    chain["transport_socket"] = {
        "name": "envoy.transport_sockets.tls",
        "typed_config": {
            "@type": "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext",
            "require_client_certificate": True,
            "common_tls_context": own | {"alpn_protocols": ["h2"], "validation_context": trusted},
        },
    }
    chain["filters"][0]["typed_config"] |= {
        "forward_client_cert_details": forwarding,
        "set_current_client_cert_details": {"uri": True, "dns": True, "format": header_format},
    }
    for cluster in clusters:
        upstream = cluster["transport_socket"]["typed_config"]
        upstream.get("upstream_tls_context", upstream)["common_tls_context"] |= own


class Envoy:
    """`kind` is the name of a file. With `-defaults` after it, only TLS and the route's timeout are set."""

    def __init__(self, kind, servers, cleanup, ports=None, name="bbq"):
        self.protocol, _, defaults = kind.partition("-")
        port, self._admin = free_port(), free_port()
        text = (FILES / f"{self.protocol}.yaml").read_text()
        config = yaml.safe_load(
            text.replace("/etc/bbq/ca.pem", str(servers.ca)).replace("sni: bbq", f"sni: {name}")
        )
        (listener,), (cluster,) = (
            config["static_resources"]["listeners"],
            config["static_resources"]["clusters"],
        )
        listener |= _address(port)
        ports = ports or [node.port for node in servers.nodes]
        cluster["load_assignment"]["endpoints"] = _endpoints(ports)
        if defaults:
            _keep_only_defaults(listener, cluster)
        self._adjust(listener, cluster)
        _start(config, self._admin, cleanup)
        self.profile = Profile(f"http://{HOST}:{port}", token=servers.profile.token)
        # Plain gRPC, because our client would hide failures by trying again.
        self._channel = cleanup.enter_context(
            grpc.insecure_channel(f"{HOST}:{port}", [("grpc.enable_retries", 0)])
        )
        self._options = {"metadata": [("authorization", f"Bearer {self.profile.token}")], "timeout": TIMEOUT}

    def _adjust(self, listener, cluster):
        """Lets a subclass change the configuration."""

    def publish(self):
        """Returns the future of one try."""
        request = proto.PublishRequest(queue="jobs", messages=[proto.Message(body=b"hello")])
        call = self._channel.unary_unary(
            "/bbq.v1.QueueService/Publish", None, proto.PublishResponse.FromString
        )
        return call.future(request.SerializeToString(), **self._options)

    def subscribe(self, **fields):
        call = self._channel.unary_stream(
            "/bbq.v1.QueueService/Subscribe", None, proto.SubscribeResponse.FromString
        )
        return call(proto.SubscribeRequest(queue="jobs", **fields).SerializeToString(), **self._options)

    def call(self, method, request, token=None):
        """Returns the future of one try of a unary call, by default with the admin's token."""
        call = self._channel.unary_unary(f"/bbq.v1.QueueService/{method}")
        metadata = [("authorization", f"Bearer {token or self.profile.token}")]
        return call.future(request.SerializeToString(), TIMEOUT, metadata)

    def count(self, name):
        return _count(self._admin, name)

    def node(self, node, key):
        """Returns what Envoy knows about one node."""
        return fetch(self._admin, "/clusters").partition(f"bbq::{HOST}:{node.port}::{key}::")[2].split()[0]

    def drain(self):
        assert fetch(self._admin, "/drain_listeners?graceful", "POST")


class MutualEnvoy(Envoy):
    """Ends mutual TLS, with the settings in docs/operations/mesh.md. Its own certificate is for `identity`."""

    def __init__(
        self, kind, servers, cleanup, authority, identity, forwarding="SANITIZE_SET", header_format="JSON"
    ):
        self._authority, self._identity, self._forwarding = authority, identity, forwarding
        self._header_format = header_format
        super().__init__(kind, servers, cleanup)

    def _adjust(self, listener, cluster):
        end_mutual_tls(
            listener, [cluster], self._authority, self._identity, self._forwarding, self._header_format
        )

    def publish_as(self, name, queue="jobs", forged=None):
        """Publishes with a certificate for `name` and no secret. Returns the name of the status."""
        credentials = grpc.ssl_channel_credentials(
            self._authority.file.read_bytes(), *self._authority.issue(name)
        )
        request = proto.PublishRequest(
            queue=queue, messages=[proto.Message(body=b"hello")]
        ).SerializeToString()
        metadata = [("x-forwarded-client-cert", f"URI={forged}")] if forged else []
        with grpc.secure_channel(self.profile.url.removeprefix("http://"), credentials) as channel:
            return (
                channel.unary_unary("/bbq.v1.QueueService/Publish")
                .future(request, TIMEOUT, metadata)
                .code()
                .name
            )


class RoutingEnvoy:
    """Runs namespaces.yaml. `default` and `second` have a `ca`, and `pods` with a `port`.

    Without `second`, that cluster and its routes are left out. `adjust(listener, clusters)` may change the rest.
    """

    def __init__(self, cleanup, default, second=None, adjust=None):
        self._cleanup, self._port, self._admin, self._process = cleanup, free_port(), free_port(), None
        self.address = f"{HOST}:{self._port}"
        self.restart(default, second, adjust)

    def restart(self, default, second=None, adjust=None):
        # The round trip through JSON gives each YAML alias a copy of its own.
        config = json.loads(json.dumps(yaml.safe_load((FILES / "namespaces.yaml").read_text())))
        (listener,), clusters = (
            config["static_resources"]["listeners"],
            config["static_resources"]["clusters"],
        )
        listener |= _address(self._port)
        if not second:
            clusters.pop()
            routes(listener)[:] = [
                route for route in routes(listener) if route.get("route", {}).get("cluster") != "second"
            ]
        for cluster, servers in zip(clusters, [default, second]):
            cluster["load_assignment"]["endpoints"] = _endpoints(node.port for node in servers.nodes)
            tls = cluster["transport_socket"]["typed_config"]
            tls["sni"] = "bbq"
            tls["common_tls_context"]["validation_context"]["trusted_ca"]["filename"] = str(servers.ca)
        if adjust:
            adjust(listener, clusters)
        if self._process:
            self._process.kill()
            self._process.wait()
        self._process = _start(config, self._admin, self._cleanup)
        self.streams_max = _manager(listener)["http2_protocol_options"]["max_concurrent_streams"]

    def count(self, name):
        return _count(self._admin, name)
