"""Builds the workers of the README and of docs/guides/other-languages.md, and starts Envoy for them.

A worker differs from its page only in the job, in taking its address and queue from the environment, and in using
no TLS if SCHEME is `http`, as Envoy's listener requires.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from conftest import ROOT, blocks
from launcher import HOST, free_port

HERE = Path(__file__).parent
*_, PYTHON = blocks("../README.md")
RUBY, RUN_RUBY, GO = blocks("guides/other-languages.md")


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
    protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{ROOT}/proto", "--python_out=.", "--grpc_python_out=."]
    subprocess.check_call([*protoc, *ROOT.glob("proto/bbq/v1/*.proto")], cwd=directory)
    secure = 'grpc.secure_channel("localhost:6789", tls, options)'
    either = f'{secure} if os.environ["SCHEME"] == "https" else grpc.insecure_channel("localhost:6789", options)'
    programs = {"python": _replace(PYTHON, {secure: either}), "ack_only": (HERE / "ack_only.py").read_text()}
    for name, program in programs.items():
        program = _replace(program, {"print(delivery.message.body.decode(), flush=True)": "job(delivery.message.body)"})
        (directory / f"{name}.py").write_text("from job import job\n" + _with_variables(program, 'os.environ["{}"]'))
    return {name: [sys.executable, directory / f"{name}.py"] for name in programs}


def _ruby(directory):
    subprocess.check_output([ROOT / "tools/generate-client", "ruby", directory])
    either = ', ENV["SCHEME"] == "https" ? tls : :this_channel_is_insecure,'
    program = _replace(RUBY, {"puts delivery": "job delivery", ", tls,": either})
    (directory / "worker.rb").write_text(_with_variables(program, 'ENV["{}"]'))
    return {"ruby": ["ruby", "-I", directory, "-r", "job", directory / "worker.rb"]}


def _go(directory):
    replacements = {
        "_, err := os.Stdout.Write(": "err := job(",
        "Transport: transport": "Transport: unlessPlain(transport)",
        '"https://': 'os.Getenv("SCHEME")+"://"+"',
    }
    (directory / "worker.go").write_text(_with_variables(_replace(GO, replacements), 'os.Getenv("{}")'))
    # The client's module pins the dependencies, and its build has compiled them with these settings.
    environment = os.environ | {"GOFLAGS": "-mod=readonly", "CGO_ENABLED": "0"}
    command = ["go", "build", "-o", directory / "worker", *directory.glob("*.go")]
    subprocess.check_call(command, cwd=ROOT / "clients/go", env=environment)
    return {"go": [directory / "worker"]}


def build(directory):
    """Returns the command of each program, by its name."""
    for job in HERE.glob("job.*"):
        shutil.copy(job, directory)
    return _python(directory) | _ruby(directory) | _go(directory)


def start_envoy(shell, name, server):
    """Runs deploy/envoy/NAME.yaml in front of `server`, and returns its port."""
    port = free_port()
    replacements = {
        "127.0.0.1, port_value: 6789": f"{HOST}, port_value: {port}",
        "bbq-nodes, port_value: 6789": f"{HOST}, port_value: {server.port}",
        "sni: bbq": "sni: localhost",
        "/etc/bbq/ca.pem": "bbq-data/ca.pem",
    }
    (shell.directory / f"{name}.yaml").write_text(_replace((ROOT / f"deploy/envoy/{name}.yaml").read_text(), replacements))
    command = f"exec '{os.environ['BBQ_TEST_ENVOY']}' -c {name}.yaml --concurrency 1 --disable-hot-restart"
    shell.start(command, until="starting workers")
    return port
