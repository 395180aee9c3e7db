"""Runs the calls in the tables of the Python and TypeScript READMEs, and checks promises of the Python client."""

import pickle
import re
import tomllib
from concurrent.futures import ThreadPoolExecutor

import bbq_client
import grpc
import pytest
from bbq_client import Client, Profile, ProfileError
from bbq_client.testing import EphemeralServer
from conftest import ROOT
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2, trace_service_pb2_grpc
from pages import blocks


def page(language):
    return (ROOT / "clients" / language / "README.md").read_text()


def table_fragments(language):
    """The code spans in the second column of "What to use"."""
    cells = re.findall(r"^\| .* \| (.*) \|$", page(language), re.MULTILINE)
    return re.findall(r"`(.+?)`", "\n".join(cells))


@pytest.fixture
def client(shell):
    shell.serve()
    with Client.connect(shell.directory / "bbq-data/client.toml") as client:
        client.ensure_queue("jobs")
        yield client


def test_the_calls_in_the_python_table_work_as_printed(client):
    client.ensure_queue("mails")
    scope = vars(bbq_client) | {name: getattr(client, name) for name in dir(client)}
    scope |= dict(queue="jobs", name="jobs", message="one", messages=["two"], body="", tenant="a", id="later")
    client.publish("jobs", bbq_client.Message("", id="later", delay=3600))
    calls = [fragment for fragment in table_fragments("python") if fragment.endswith(")")]
    results = {call.partition("(")[0]: eval(call, scope) for call in calls}
    assert [job.body for job in results["receive"]] == [b"one", b"two", b"order 1"]
    assert len(results["call"].leases) == 3
    assert client.get_schedule("nightly").spec.time_zone == "Europe/Berlin"


def test_the_calls_in_the_typescript_table_work_as_printed(shell, client):
    for queue in ("jobs", "inbox", "results", "routed", "exports"):
        client.ensure_queue(queue, lease_duration=3600)
    # The program is JavaScript, and `..` stands for the reader's arguments.
    replacements = {
        "<Order>": "",
        "[..]": '["all"]',
        "transact(..)": 'transact({ publishes: [{ to: "results", messages: ["both"] }] })',
    }
    program = """
        import { Client, json } from "bbq-client";
        const client = await Client.connect();
        const body = "body", attributes = { a: "b" }, priority = 0, delayMs = 0, tenant = "a", message = "event";
        const topic = "orders", queue = "routed", pattern = "eu.*", order = 7, Order = { parse: Number };
        const id = "later";
        await client.publish(queue, { body, id, delayMs: 3_600_000 });
        let job;
    """
    for call in (fragment for fragment in table_fragments("typescript") if fragment.endswith(")")):
        for printed, runnable in replacements.items():
            call = call.replace(printed, runnable)
        if "job." in call:
            program += 'await client.publish("inbox", json(order)); [job] = await client.receive("inbox");\n'
        program += f"await client.{call};\n" if re.match(r"\w+\(", call) else f"await {call};\n"
    (shell.directory / "table.mjs").write_text(program + "await client.close();")
    (shell.directory / "node_modules").symlink_to(ROOT / "target/demo/node_modules")
    shell.run("node table.mjs")
    # The table's `receive` has leased "hello".
    for queue, bodies in {
        "jobs": [b"body", b"7", b"all"],
        "routed": [b"event"],
        "results": [b"done", b"both"],
    }.items():
        assert [job.body for job in client.receive(queue, max_messages=10)] == bodies
    assert client.get_schedule("nightly").spec.time_zone == "Europe/Berlin"


def test_the_python_tracing_example_exports_the_trace_of_its_message(shell, client):
    spans = []

    class Collector:
        def Export(self, request, context):
            spans.extend(
                span
                for resource in request.resource_spans
                for scope in resource.scope_spans
                for span in scope.spans
            )
            return trace_service_pb2.ExportTraceServiceResponse()

    collector = grpc.server(ThreadPoolExecutor(1))
    trace_service_pb2_grpc.add_TraceServiceServicer_to_server(Collector(), collector)
    port = collector.add_insecure_port("127.0.0.1:0")
    collector.start()
    shell.callback(collector.stop, None)
    (shell.directory / "traced.py").write_text(
        blocks("clients/python/README.md", section="Tracing", language="python")[0]
    )
    shell.run(f"no_proxy=127.0.0.1 OTEL_EXPORTER_OTLP_ENDPOINT=http://127.0.0.1:{port} python traced.py")
    [order] = [span for span in spans if span.name == "order"]
    [send] = [span for span in spans if span.parent_span_id == order.span_id]
    [job] = client.receive("jobs")
    assert job.attributes["traceparent"].split("-")[1:3] == [order.trace_id.hex(), send.span_id.hex()]


def test_the_python_test_server_comes_from_the_path_unless_bbq_binary_is_set(shell, monkeypatch):
    monkeypatch.setenv("PATH", str(shell.directory / "bin"))
    monkeypatch.setenv("BBQ_BINARY", "missing")
    with pytest.raises(FileNotFoundError):
        EphemeralServer()
    monkeypatch.delenv("BBQ_BINARY")
    with EphemeralServer() as server:
        server.client.ensure_queue("jobs")


def test_a_pickled_python_client_and_publisher_carry_the_token(shell, client):
    token = tomllib.loads((shell.directory / "bbq-data/client.toml").read_text())["token"]
    pickled = pickle.dumps((client, client.publisher("jobs")))
    assert token.encode() in pickled
    (shell.directory / "bbq-data/client.toml").unlink()
    (shell.directory / "child.py").write_text(
        f"import pickle\nclient, publisher = pickle.loads({pickled!r})\n"
        "client.publish('jobs', 'one')\npublisher.publish('two')\npublisher.flush()\n"
    )
    shell.run("python child.py")
    assert [job.body for job in client.receive("jobs", max_messages=10)] == [b"one", b"two"]


def test_the_python_client_rejects_a_unix_socket():
    with pytest.raises(ProfileError, match="needs https"):
        Profile("unix:/run/bbq.sock")
