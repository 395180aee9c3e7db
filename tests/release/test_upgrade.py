"""Upgrades a cluster under load from BBQ_PREVIOUS_BINARY, which defaults to the binary under test."""

import os
import sys
from pathlib import Path
from types import SimpleNamespace

from bbq_client import Client, Profile, proto
from cluster import NODES, Cluster
from conftest import BINARY, ROOT
from launcher import TIMEOUT

sys.path.append(str(ROOT / "deploy/tests"))
from application import Application

PREVIOUS = Path(os.environ.get("BBQ_PREVIOUS_BINARY") or BINARY).resolve()
# Workers keep their jobs even if a busy machine delays their reconnection.
PATIENT = f"--set broker.session_grace_ms={TIMEOUT * 1000} --set broker.session_reconnect_ms={TIMEOUT * 1000}"


def test_a_rolling_upgrade_fails_no_call_and_loses_no_message(shell):
    cluster = Cluster(shell, PATIENT)
    cluster.create(PREVIOUS)
    shell.run("bbq queue create backlog; bbq publish backlog before")
    profile = Profile.load(shell.directory / "node-1/client.toml")
    admin = shell.enter_context(Client.connect(profile))
    release = SimpleNamespace(admin=admin, stats=lambda queue: admin.call(proto.GetQueueRequest(name=queue)).queue.stats)
    application = Application(release, profile, "orders", shell)
    for node in NODES:
        cluster.stop(node)
        cluster.start(node, BINARY)
        cluster.wait_until_healthy()
        # Each version replicates to the other: the upgraded node leads, and then the next one to be stopped.
        for leader in (node, node % len(NODES) + 1):
            cluster.make_leader(leader)
            application.goes_on()
    application.handled_each_message_once()
    assert [job["body"] for job in shell.json("bbq peek backlog")] == ["before"]
    cluster.stop_and_check()
