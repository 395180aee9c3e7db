"""Builds the workers of the README and of docs/guides/other-languages.md, and starts Envoy for them.

A worker differs from its original only in the job, in taking its address, queue and name from the environment, and in using
no TLS if SCHEME is `http`, as Envoy's listener requires. The Go worker uses HTTP/2 there, and if TCP_ONLY is set.
"""

import os
import re
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

from conftest import ROOT, blocks, pages
from launcher import HOST, free_port

HERE = Path(__file__).parent
(PYTHON,) = (block for block in blocks("../README.md") if "QueueServiceStub" in block)
RUBY = (ROOT / "examples/guides/other-languages/jobs.rb").read_text()
RUN_RUBY, BUILD_GO, RUBY_PUBLISHER, JSON_PYTHON, JSON_CURL = blocks("guides/other-languages.md")
(RUBY_SESSION,) = pages.blocks("docs/guides/other-languages.md", "worker ruby")
EXAMPLES = ROOT / "clients/examples"
PING_OPTION = re.compile(r'"(grpc\.[\w.]*(?:keepalive|ping)\w*)"(?:,| =>) (\d+)')


def ping_options(program):
    """The options of gRPC's core about pings that a program sets, by name."""
    return {name: int(value) for name, value in PING_OPTION.findall(program)}


def _replace(text, replacements):
    for old, new in replacements.items():
        assert old in text, f"{old!r} is not in:\n{text}"
        text = text.replace(old, new)
    return text


def _with_variables(program, read):
    """`read` is the language's expression for an environment variable."""
    program = re.sub(r'(?<=AckRequest)(.*?)"jobs"', r"\1" + read.format("ACK_QUEUE"), program)
    return _replace(program, {'"jobs"': read.format("QUEUE"), '"localhost:6789"': read.format("ADDRESS")})


def _python(directory):
    protoc = [
        sys.executable,
        "-m",
        "grpc_tools.protoc",
        f"-I{ROOT}/proto",
        "--python_out=.",
        "--grpc_python_out=.",
    ]
    subprocess.check_call([*protoc, *ROOT.glob("proto/bbq/v1/*.proto")], cwd=directory)
    secure = 'grpc.secure_channel("localhost:6789", tls, options)'
    either = (
        f'{secure} if os.environ["SCHEME"] == "https" else grpc.insecure_channel("localhost:6789", options)'
    )
    programs = {"python": _replace(PYTHON, {secure: either}), "ack_only": (HERE / "ack_only.py").read_text()}
    for name, program in programs.items():
        program = _replace(
            program, {"print(delivery.message.body.decode(), flush=True)": "job(delivery.message.body)"}
        )
        (directory / f"{name}.py").write_text(
            "from job import job\n" + _with_variables(program, 'os.environ["{}"]')
        )
    return {name: [sys.executable, directory / f"{name}.py"] for name in programs} | {
        "python_publisher": [sys.executable, directory / "publisher.py"]
    }


def _ruby(directory):
    subprocess.check_output([ROOT / "tools/generate-client", "ruby", directory])
    either = ', ENV["SCHEME"] == "https" ? tls : :this_channel_is_insecure,'
    named = 'SubscribeRequest.new(consumer_name: ENV["WORKER"], '
    program = _replace(
        RUBY, {"puts delivery": "job delivery", ", tls,": either, "SubscribeRequest.new(": named}
    )
    (directory / "worker.rb").write_text(_with_variables(program, 'ENV["{}"]'))
    session = {
        "worker.run": "$stdout.sync = true\nworker.run",
        "puts delivery": "job delivery",
        '"worker"': f'"{EXAMPLES}/ruby/worker"',
    }
    (directory / "session.rb").write_text(_with_variables(_replace(RUBY_SESSION, session), 'ENV["{}"]'))
    ruby = ["ruby", "-I", directory, "-r", "job"]
    return {"ruby": [*ruby, directory / "worker.rb"], "ruby_session": [*ruby, directory / "session.rb"]}


def build_cpp(directory):
    """Returns the command of worker.cc, with the guide's ping options."""
    subprocess.check_output([ROOT / "tools/generate-client", "cpp", directory])
    flags = subprocess.check_output(["pkg-config", "--cflags", "--libs", "grpc++", "protobuf"], text=True)
    compiler = ["g++", "-std=c++23", "-w", "-I."]
    # gRPC's headers take most of the time, so its two users are one unit.
    units = [
        ["-include", "bbq/v1/queue_service.grpc.pb.cc", HERE / "worker.cc"],
        ["bbq/v1/message.pb.cc", "bbq/v1/queue_service.pb.cc"],
    ]
    compiling = [subprocess.Popen([*compiler, "-c", *unit, *flags.split()], cwd=directory) for unit in units]
    assert [each.wait() for each in compiling] == [0, 0]
    subprocess.check_call([*compiler, "-o", "worker", *directory.glob("*.o"), *flags.split()], cwd=directory)
    return [directory / "worker", *(str(word) for option in ping_options(RUBY).items() for word in option)]


def _run_go(script, module):
    # The client's tests have compiled the dependencies without cgo.
    variables = {
        "CGO_ENABLED": "0",
        "CHECKOUT": str(ROOT),
        "PATH": f"{Path(os.environ['BBQ_TEST_BUF']).parent}:{os.environ['PATH']}",
    }
    subprocess.check_call(["sh", "-ec", script], cwd=module, env=os.environ | variables)


@cache
def _go_module(parent):
    """Builds the worker by the guide's recipe, in an empty directory and once for all tests."""
    directory = parent / "go-worker"
    directory.mkdir()
    # The recipe takes the newest dependencies. The test takes the recent ones of the Go client's tracing tests.
    pinned = {
        "go mod init": 'cp "$CHECKOUT"/clients/go/conformance/tracing/go.[ms]* .\n'
        "go mod edit -droprequire bbq.internal/client -dropreplace bbq.internal/client -module",
        "go get -tool": "go mod edit -tool",
    }
    _run_go(_replace(BUILD_GO, pinned), directory)

    replacements = {
        "_, failure := os.Stdout.Write(": "failure := job(",
        "SubscribeRequest{": 'SubscribeRequest{ConsumerName: os.Getenv("WORKER"), ',
        "Transport: transport": "Transport: forRoute(transport)",
        '"https://': 'os.Getenv("SCHEME")+"://"+"',
    }
    worker = directory / "worker.go"
    worker.write_text(_with_variables(_replace(worker.read_text(), replacements), 'os.Getenv("{}")'))
    shutil.copy(HERE / "job.go", directory)
    _run_go("go build", directory)
    return directory


def build_go(tmp_path_factory, main):
    """Builds the file `main` in the worker's module, with its generated code and helpers. Returns the program's path."""
    module = _go_module(tmp_path_factory.getbasetemp())
    shutil.copy(main, module)
    _run_go(f"go build {main.name} job.go dial.go", module)
    return module / main.stem


def _go(tmp_path_factory):
    publisher = build_go(tmp_path_factory, HERE / "publisher.go")
    return {"go": [publisher.with_name("worker")], "go_publisher": [publisher]}


def build(directory, tmp_path_factory):
    """Returns the command of each program, by its name."""
    for name in ("job.py", "job.rb", "publisher.py"):
        shutil.copy(HERE / name, directory)
    return _python(directory) | _ruby(directory) | _go(tmp_path_factory)


def start_envoy(shell, name, addresses):
    """Runs deploy/envoy/NAME.yaml, or tcp.yaml of this directory, in front of the nodes at `addresses`. Returns its port."""
    port = free_port()
    text = ((HERE if name == "tcp" else ROOT / "deploy/envoy") / f"{name}.yaml").read_text()
    endpoint = re.search(r".*bbq-nodes, port_value: 6789.*\n", text)[0]
    endpoints = [
        endpoint.replace("bbq-nodes, port_value: 6789", each.replace(":", ", port_value: "))
        for each in addresses
    ]
    replacements = {
        "127.0.0.1, port_value: 6789": f"{HOST}, port_value: {port}",
        endpoint: "".join(endpoints),
    }
    if name != "tcp":
        replacements |= {"sni: bbq": "sni: localhost", "/etc/bbq/ca.pem": "bbq-data/ca.pem"}
    (shell.directory / f"{name}.yaml").write_text(_replace(text, replacements))
    command = f"exec '{os.environ['BBQ_TEST_ENVOY']}' -c {name}.yaml --concurrency 1 --disable-hot-restart"
    shell.start(command, until="starting workers")
    return port
