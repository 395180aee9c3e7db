"""The client is an ordinary library. Each test runs a program in an interpreter of its own."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from servers import TIMEOUT, server

CLIENT = Path(__file__).resolve().parent.parent
PROTO = CLIENT.parent.parent / "proto"


def run(program: str, directory: Path) -> str:
    """Returns its output. It must succeed without a word on standard error."""
    environment = os.environ | {"BBQ_PROFILE": server().profile_path}
    command = [sys.executable, "-B", "-c", program]
    done = subprocess.run(
        command, cwd=directory, env=environment, capture_output=True, text=True, timeout=2 * TIMEOUT
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.fixture(scope="module")
def stubs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An application's own stubs of the API, from a newer protoc than the client's."""
    out = tmp_path_factory.mktemp("stubs")
    protoc = [
        sys.executable,
        "-m",
        "grpc_tools.protoc",
        f"-I{PROTO}",
        "--python_out=.",
        "--grpc_python_out=.",
    ]
    subprocess.run([*protoc, *map(str, PROTO.glob("bbq/v1/*.proto"))], cwd=out, check=True)
    return out


@pytest.mark.parametrize("step", [1, -1])
def test_it_works_beside_other_stubs_of_the_api_and_of_googleapis(stubs: Path, step: int) -> None:
    modules = [
        "bbq_client",
        "bbq.v1.queue_service_pb2_grpc",
        "bbq.v1.admin_service_pb2",
        "google.rpc.error_details_pb2",
    ]
    program = f"""
import {", ".join(modules[::step])}
try:
    bbq_client.Client.connect().publish("missing", "x")
except bbq_client.NotFound as error:
    print(error.reason)
"""
    assert run(program, stubs) == "QUEUE_NOT_FOUND\n"


def test_the_readmes_example_of_http3_works(stubs: Path) -> None:
    (example,) = re.findall("(?s)```python\n([^`]*http3[^`]*)```", (CLIENT / "README.md").read_text())
    server().client.ensure_queue("jobs")
    assert run(example, stubs) == "hello over h3\n"


def test_the_http3_channel_raises_the_errors_of_grpcio(stubs: Path) -> None:
    program = """
import asyncio, grpc
from bbq.v1.queue_service_pb2 import ReceiveRequest
from bbq.v1.queue_service_pb2_grpc import QueueServiceStub
from bbq_client import http3

async def main():
    async with http3.connect() as channel:
        for queue, timeout in (("missing", None), ("empty", 0.1)):
            try:
                await QueueServiceStub(channel).Receive(ReceiveRequest(queue=queue, wait={"seconds": 60}), timeout=timeout)
            except grpc.aio.AioRpcError as error:
                print(error.code().name)

asyncio.run(main())
"""
    server().client.ensure_queue("empty")
    assert run(program, stubs).split() == ["NOT_FOUND", "DEADLINE_EXCEEDED"]


def test_dropped_clients_leave_no_threads_or_sockets(tmp_path: Path) -> None:
    program = """
import asyncio, gc, os, time
from bbq_client import AsyncClient, Client

def resources():
    gc.collect()
    return len(os.listdir("/proc/self/task")), len(os.listdir("/proc/self/fd"))

async def main():
    before = resources()
    for _ in range(100):
        Client.connect().list_topics()
    for _ in range(10):
        await (await AsyncClient.connect()).list_topics()
    end = time.monotonic() + 30
    while resources() != before:
        assert time.monotonic() < end, (before, resources())
        await asyncio.sleep(0.05)

asyncio.run(main())
"""
    run(program, tmp_path)


def test_a_dropped_client_goes_on_for_its_deliveries_and_publishers(tmp_path: Path) -> None:
    program = """
import gc
from bbq_client import Client

Client.connect().ensure_queue("dropped")
Client.connect().publisher("dropped").publish("x")
(job,) = Client.connect().receive("dropped", wait=30)
gc.collect()
job.ack()
"""
    run(program, tmp_path)


def test_an_idle_client_does_not_keep_the_process_alive(tmp_path: Path) -> None:
    run("import bbq_client; client = bbq_client.Client.connect(); client.list_topics()", tmp_path)


def test_children_that_are_forked_beside_a_busy_worker_can_publish(tmp_path: Path) -> None:
    program = """
import os, threading, warnings
from bbq_client import Client

warnings.filterwarnings("ignore", "This process .* is multi-threaded")
with Client.connect() as client:
    client.ensure_queue("forks")
    client.ensure_queue("children")
    client.publish("forks", "x")
    threading.Thread(target=client.work, args=("forks", lambda job: job.ack_and_publish("forks", "x"))).start()
    for number in range(1, 51):
        if (pid := os.fork()) == 0:
            os._exit(client.publish("children", "x").sequence)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == number
"""
    run(program, tmp_path)
