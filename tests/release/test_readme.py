"""Checks the README's excerpt of the API, and runs its calls, its generated client, and the worker on JSON."""

import os
import re
import shutil
import subprocess

from bbq_client import Profile
from conftest import ROOT, blocks
from generated_workers import JSON_CURL
from launcher import eventually

SERVICE, GRPCURL, GENERATE, CLIENT, TASK, WORKER_COMMAND = blocks("../README.md")


def test_the_four_calls_are_those_of_the_proto_file():
    calls = re.findall(r"rpc .*\)", SERVICE)
    declared = re.findall(r"rpc .*\)", (ROOT / "proto/bbq/v1/queue_service.proto").read_text())
    assert len(calls) == 4 and set(calls) <= set(declared)


def test_the_task_is_that_of_its_guide():
    assert [TASK, WORKER_COMMAND] == blocks("guides/tasks.md")[:2]


def test_git_ignores_the_files_that_the_readme_and_the_tutorial_create(tmp_path):
    text = (ROOT / "README.md").read_text() + (ROOT / "docs/tutorial.md").read_text()
    saved = set(re.findall(r"[Ss]ave \w+ as `(.*?)`", text))
    assert {"worker.py", "mails.py"} <= saved
    created = [*saved, "bbq-data/ca.pem", "bbq/v1/queue_pb2.py", "__pycache__/mails.pyc"]
    shutil.copy(ROOT / ".gitignore", tmp_path)
    subprocess.run(["git", "init", "--quiet"], cwd=tmp_path, check=True)
    ignored = subprocess.check_output(["git", "check-ignore", *created], cwd=tmp_path, text=True)
    assert ignored.split() == created


def test_a_generated_client_acks_what_buf_grpcurl_and_curl_have_published(shell):
    shell.serve()
    (shell.directory / "bin/grpcurl").symlink_to(os.environ["BBQ_TEST_GRPCURL"])
    (shell.directory / "bin/buf").symlink_to(os.environ["BBQ_TEST_BUF"])
    shutil.copytree(ROOT / "proto", shell.directory / "proto")
    address = shell.address.replace("127.0.0.1", "localhost")
    (shell.directory / "client.py").write_text(CLIENT.replace("localhost:6789", address))
    publish = GRPCURL.replace("localhost:6789", address)
    shell.start(f"bbq queue create jobs\n{publish}{GENERATE}exec python client.py", until="hello\n" * 3)
    eventually(
        "the ack",
        lambda: (
            [(queue["ready"], queue["leased"]) for queue in shell.json("bbq queue show jobs")] == [(0, 0)]
        ),
    )


def test_the_json_worker_acks_a_backlog_and_nacks_a_failed_job(shell):
    shell.serve()
    address = shell.address.replace("127.0.0.1", "localhost")
    shell.environment["TOKEN"] = Profile.load(shell.directory / "bbq-data/client.toml").token
    shell.run("bbq queue create jobs")
    assert shell(JSON_CURL.replace("localhost:6789", address)) == '{"results":[{"sequence":"1"}]}'
    shell.run("bbq publish jobs bad one two")
    worker = (ROOT / "examples/guides/other-languages/worker.sh").read_text()
    worker = worker.replace("localhost:6789", address).replace("cat; echo;", "grep -v bad;")
    (shell.directory / "worker").write_text(worker)
    shell.start("exec bash worker", until="hello\none\ntwo\n")
    eventually(
        "the acks",
        lambda: (
            [(queue["ready"], queue["leased"]) for queue in shell.json("bbq queue show jobs")] == [(0, 0)]
        ),
    )
    # The job is not listed while one of its retries runs.
    eventually("the failure", lambda: "exit status 1" in shell.run("bbq failures jobs"))
