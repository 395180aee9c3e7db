"""Upgrades a cluster and a standalone server under load from BBQ_PREVIOUS_BINARY."""

import filecmp
import os
import signal
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from bbq_client import Client, Profile, proto
from cluster import NODES, Cluster, cluster_version, newest_version
from conftest import BINARY, ROOT, blocks
from launcher import TIMEOUT, eventually, free_port

sys.path.append(str(ROOT / "deploy/tests"))
from application import Application

PREVIOUS = Path(os.environ.get("BBQ_PREVIOUS_BINARY", "")).resolve()
# Workers keep their jobs even if a busy machine delays their reconnection.
PATIENT = f"--set broker.session_grace_ms={TIMEOUT * 1000} --set broker.session_reconnect_ms={TIMEOUT * 1000}"
FLAGS = f"{PATIENT} --set cluster.version_delay_ms=200"


@pytest.fixture(autouse=True)
def require_another_binary():
    assert PREVIOUS.is_file(), "set BBQ_PREVIOUS_BINARY to the binary of the previous release"
    assert not filecmp.cmp(PREVIOUS, BINARY, shallow=False), (
        "BBQ_PREVIOUS_BINARY is the binary under test; name an older one"
    )


def start_application(shell, data):
    """Also publishes the message that `assert_backlog` expects."""
    shell.run("bbq queue create backlog; bbq publish backlog before")
    profile = Profile.load(shell.directory / data / "client.toml")
    admin = shell.enter_context(Client.connect(profile))
    release = SimpleNamespace(
        admin=admin, stats=lambda queue: admin.call(proto.GetQueueRequest(name=queue)).queue.stats
    )
    return Application(release, profile, "orders", shell)


def assert_backlog(shell):
    for client in (PREVIOUS, BINARY):
        assert [job["body"] for job in shell.json(f"'{client}' peek backlog")] == ["before"]


def saved_countdown_ms(shell):
    path = shell.directory / "bbq-data/upgrade"
    return int(path.read_text().split()[3]) if path.exists() else -1


def assert_rate_per_key_needs_version_24(shell, version):
    update = "bbq queue update backlog --rate-per-key 2/s"
    if version >= 24:
        shell.run(update)
    else:
        shell.run(f"! {update}")
    [queue] = shell.json("bbq queue show backlog")
    rate = {"messages": 2, "period": "1s", "burst": 1}
    assert queue["settings"].get("rate_limit_per_key") == (rate if version >= 24 else None)


def test_a_rolling_upgrade_fails_no_call_and_loses_no_message(shell):
    old, new = newest_version(PREVIOUS), newest_version()
    cluster = Cluster(shell, FLAGS)
    cluster.create(PREVIOUS)
    application = start_application(shell, "node-1")
    for node in NODES:
        assert cluster_version(shell) == old
        assert_rate_per_key_needs_version_24(shell, old)
        cluster.stop(node)
        cluster.start(node, BINARY)
        cluster.wait_until_healthy()
        # Each version replicates to the other: the upgraded node leads, and then the next one to be stopped.
        for leader in (node, node % len(NODES) + 1):
            cluster.make_leader(leader)
            application.goes_on()
    eventually("the cluster version to rise", lambda: cluster_version(shell) == new)
    assert_rate_per_key_needs_version_24(shell, new)
    application.handled_each_message_once()
    assert_backlog(shell)
    cluster.stop_and_check()


def test_a_standalone_server_can_go_back_until_its_version_rises_and_then_by_a_backup(shell):
    old, new = newest_version(PREVIOUS), newest_version()
    port = free_port()
    server = shell.serve(f"'{PREVIOUS}' serve {FLAGS}", port=port)
    application = start_application(shell, "bbq-data")
    [preparation, finalization] = blocks("operations/upgrading.md")
    shell.run(preparation)
    # A short countdown is saved every second.
    short = "--set cluster.version_delay_ms=100000"
    for binary, flags in [(BINARY, short), (PREVIOUS, ""), (BINARY, "")]:
        assert server.stop(signal.SIGTERM) == 0
        server = shell.serve(f"'{binary}' serve {PATIENT} {flags}", port=port)
        application.goes_on()
        assert cluster_version(shell) == old
        assert_rate_per_key_needs_version_24(shell, old)
        if new > old and flags == short:
            eventually("a saved countdown", lambda: saved_countdown_ms(shell) >= 2000)
    if new > old:
        eventually("the countdown to start again after the rollback", lambda: saved_countdown_ms(shell) == 0)
    shell.run(finalization)
    assert cluster_version(shell) == new
    assert_rate_per_key_needs_version_24(shell, new)
    application.goes_on()
    application.handled_each_message_once()
    assert_backlog(shell)
    shell.run("bbq backup after-upgrade.backup")
    assert server.stop(signal.SIGTERM) == 0

    # Two releases of one cluster version stay interchangeable.
    if new > old:
        checksums = "find bbq-data -type f -exec cksum {} + | sort"
        before = shell.run(checksums)
        serve = f"serve --listen {shell.address} --set operations_listen=off --set web.listen=off"
        for command in (serve, "check bbq-data", "restore after-upgrade.backup --data-dir refused"):
            assert "too old for cluster version" in shell.run(f"! '{PREVIOUS}' {command} 2>&1")
        assert shell.run(checksums) == before
        assert not (shell.directory / "refused").exists()

    shell.run(f"rm -r bbq-data; '{PREVIOUS}' restore before-upgrade.backup --data-dir bbq-data")
    shell.serve(f"'{PREVIOUS}' serve")
    assert_backlog(shell)
