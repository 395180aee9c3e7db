"""Ordinary HTTP libraries and Connect clients publish, receive and ack with only the address, the CA and the token.

The programs are in http_clients/, whose `prepare` installs their libraries. All tests share one cluster.
"""

import itertools
import json
import os
import shlex
import subprocess
from contextlib import contextmanager

import pytest
from bbq_client import Profile
from cluster import NODES, Cluster
from conftest import ROOT, Shell
from generated_workers import JSON_PYTHON, build_go, start_envoy
from launcher import HOST, TIMEOUT

PROGRAMS = ROOT / "tests/release/http_clients"
INSTALLED = ROOT / "target/clients/http"
LIBRARIES = {
    name: ["python", PROGRAMS / "post.py", name] for name in ("requests", "urllib", "httpx", "aiohttp")
} | {
    "fetch": ["node", PROGRAMS / "post.mjs"],
    "ruby": ["ruby", PROGRAMS / "post.rb"],
    "php": ["php", PROGRAMS / "post.php"],
}
QUEUE_NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def connect_go(tmp_path_factory):
    return build_go(tmp_path_factory, PROGRAMS / "connect.go")


@pytest.fixture(scope="module")
def site(tmp_path_factory, connect_go):
    """A shell beside three nodes. They start after the build, which could starve them into an election."""
    with Shell(tmp_path_factory.mktemp("http")) as shell:
        Cluster(shell).create()
        (shell.directory / "bbq-data").symlink_to("node-1")
        shell.environment |= {
            "CA": "bbq-data/ca.pem",
            "NODE_EXTRA_CA_CERTS": "bbq-data/ca.pem",
            "SSL_CERT_FILE": "bbq-data/ca.pem",
            "TOKEN": Profile.load(shell.directory / "bbq-data/client.toml").token,
            "PYTHONPATH": str(INSTALLED / "python"),
        }
        yield shell


@pytest.fixture(scope="module", params=["leader", "follower"])
def url(site, request):
    nodes = site.json(f"bbq cluster status --wait --timeout {TIMEOUT - 10}s")
    node = next(each["node"] for each in nodes if each["role"] == request.param)
    return f"https://localhost:{NODES[node]}"


@pytest.fixture
def queue(site):
    name = f"jobs-{next(QUEUE_NUMBERS)}"
    site.run(f"bbq queue create {name} --lease-duration 1h")
    return name


@contextmanager
def calls_with(site, library, url):
    """Yields a function that makes a call. One process makes them all, so that the library can reuse its connection."""
    command = ["timeout", str(TIMEOUT), *LIBRARIES[library]]
    options = {"cwd": site.directory, "env": site.environment | {"URL": url}, "text": True}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **options) as process:

        def call(method, **request):
            print(method, json.dumps(request), file=process.stdin, flush=True)
            status, _, response = process.stdout.readline().partition(" ")
            assert status == "200", response
            return json.loads(response)

        yield call
    assert process.returncode == 0


def assert_empty(site, queue):
    (shown,) = site.json(f"bbq queue show {queue}")
    assert (shown["ready"], shown["leased"], shown["retrying"]) == (0, 0, 0)


def publish_receive_and_ack(site, queue, call):
    assert call("Publish", queue=queue, messages=[{"body": "aGVsbG8="}]) == {"results": [{"sequence": "1"}]}
    (delivery,) = call("Receive", queue=queue, wait="20s")["deliveries"]
    assert delivery["message"] == {"body": "aGVsbG8="}
    assert call("Ack", queue=queue, receipts=[delivery["receipt"]]) == {}
    assert_empty(site, queue)


@pytest.mark.parametrize("library", LIBRARIES)
def test_an_http_library_publishes_receives_and_acks(site, url, queue, library):
    with calls_with(site, library, url) as call:
        publish_receive_and_ack(site, queue, call)


def test_buf_curl_needs_neither_a_schema_nor_a_protocol(site, url, queue):
    buf = f'"{os.environ["BBQ_TEST_BUF"]}" curl --cacert "$CA" -H "authorization: Bearer $TOKEN"'

    def call(method, **request):
        return json.loads(
            site.run(f"{buf} -d {shlex.quote(json.dumps(request))} {url}/bbq.v1.QueueService/{method}")
        )

    publish_receive_and_ack(site, queue, call)


def test_connect_go_receives_and_subscribes(site, url, queue, connect_go):
    assert site.run(f"URL={url} QUEUE={queue} '{connect_go}'") == "received\nstreamed\n"
    assert_empty(site, queue)


@pytest.mark.parametrize("version", ["1.1", "2"])
def test_connect_es_receives_and_subscribes(site, url, queue, version):
    assert (
        site.run(f"URL={url} QUEUE={queue} node '{INSTALLED}/connect.mjs' {version}")
        == "received\nstreamed\n"
    )
    assert_empty(site, queue)


@pytest.mark.parametrize("options", ["CONNECT HTTP1", "CONNECT HTTP3", "GRPC HTTP2"])
def test_pythons_connectrpc_receives_and_subscribes_with_gzip(site, url, queue, options):
    assert (
        site.run(f"URL={url} QUEUE={queue} python '{PROGRAMS}/connect.py' {options}")
        == "received\nstreamed\n"
    )
    assert_empty(site, queue)


@pytest.mark.parametrize("configuration", ["http2", "http3"])
def test_envoy_passes_json_from_an_http1_client(site, queue, configuration):
    port = start_envoy(site, configuration, [f"{HOST}:{port}" for port in NODES.values()])
    with calls_with(site, "urllib", f"http://{HOST}:{port}") as call:
        publish_receive_and_ack(site, queue, call)


def test_the_python_program_of_the_json_guide_prints_hello(site):
    (site.directory / "guide.py").write_text(JSON_PYTHON.replace("6789", str(NODES[1])))
    site.run("bbq queue create jobs")
    assert site.run("python guide.py") == "hello\n"
    assert_empty(site, "jobs")
