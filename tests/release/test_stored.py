"""Every cluster version's data directories, standalone and of a cluster, and its backup must open, with all their state.

`make stored` runs this file as a program, which adds the archives of a new cluster version to stored/. It never
replaces one, and a committed archive is frozen.
"""

import shutil
import signal
import tarfile
import tempfile
import time
from pathlib import Path

import pytest
from cluster import NODES, Cluster, cluster_version, newest_version
from conftest import ROOT, Shell
from launcher import eventually
from trees import empty_trees

STORED = Path(__file__).resolve().with_name("stored")
# The oldest supported cluster version.
BASELINE = 18
# It runs twice: one namespace ends up in a checkpoint, and the other only in the journal.
# The default consumer name would put the host name into the archive.
FILL = """
bbq queue create $n/jobs --rate 1000/s --circuit-breaker 9 --max-in-flight-per-key 2 --label team=shop
bbq queue create $n/ordered --ordering by-key --deduplication-window 1h
bbq queue create $n/ticks
bbq topic create $n/events
bbq topic bind $n/events $n/jobs --pattern 'eu.#'
bbq schedule create $n/yearly --cron '0 3 1 1 *' --time-zone Europe/Berlin --queue $n/ticks
bbq token create $n --sqs --namespace $n
bbq publish $n/jobs acked dead retried leased
bbq receive $n/jobs --name worker --ack
receipt() { bbq receive $n/jobs --name worker --wait 10s --json | sed 's/.*"receipt":"\\([^"]*\\)".*/\\1/'; }
bbq nack $n/jobs $(receipt) --dead-letter --reason declined
bbq nack $n/jobs $(receipt) --delay 30d --reason busy
receipt
bbq queue create $n/exports
bbq publish $n/exports finished --id finished
bbq subscribe $n/exports --count 1 --exec 'echo 42' --result
bbq publish $n/exports waiting --id waiting --delay 30d
bbq publish $n/jobs urgent --priority 9 --attr a=b
bbq publish $n/jobs delayed --delay 30d
bbq publish $n/jobs fair --fairness-key tenant
seq 20000 | bbq publish $n/jobs
bbq publish $n/ordered first --key k --dedup-id one
bbq publish $n/ordered second --key k
"""
# From this version on, a sample has rows in every tree of the state database.
EVERY_TREE_SINCE = 22
FILL_PURGED = """
bbq queue create $n/purged
bbq publish $n/purged purged --id purged
bbq queue purge $n/purged
"""
# More delayed messages than the memory of STORE_FLAGS holds, so they are paged out. Their due times are not in
# publish order, so the pages get copies of the bodies. The first message is paged in again, and stays leased.
BACKLOG = 12_288
FILL_BACKLOG = f"""
bbq queue create $n/backlog
for first in $(seq 1 256 {BACKLOG}); do
    seq $first $((first + 255)) | bbq publish $n/backlog --lines - --delay $((30 + first / 256 % 8))d
done
bbq message promote $n/backlog 1
bbq receive $n/backlog --name worker --wait 10s --lease-duration 12h
"""
HOLDS_SINCE = 24
FILL_HOLDS = """
bbq queue create $n/held --rate-per-key 1/d
bbq publish $n/held story --id story
receipt() { bbq receive $n/held --name worker --wait 10s --json | sed 's/.*"receipt":"\\([^"]*\\)".*/\\1/'; }
bbq nack $n/held $(receipt) --delay 1ms --reason cause
bbq nack $n/held $(receipt) --delay 30d --reason effect
bbq queue pause $n/held --kind mail
bbq queue throttle $n/held 5/h --fairness-key small
bbq publish $n/held paused --kind mail
bbq publish $n/held first second --fairness-key tenant
bbq receive $n/held --name worker --wait 10s --ack
bbq schedule create $n/mail:send --cron '0 3 1 1 *' --queue $n/ticks
bbq token create on-call --grant "read:$n/*"
"""
NAMESPACES = ("checkpoint", "journal")
STORE_FLAGS = (
    "--set memory=128MiB --set store.segment_bytes=16777216 --set store.checkpoint_interval_ms=3600000"
)


def archive_name(version):
    return f"version-{version}.tar.gz"


def archives(directory):
    return sorted(path.name for path in directory.glob("*.tar.gz"))


def unpack(shell, archive):
    """Extracts `archive`. The shell's later processes see a wall clock that starts an hour after it was recorded.

    With the real date, its delays would end, its outcomes and certificates expire, and its schedules fire.
    """
    shell.run(f"tar --no-same-owner -xzf '{archive}'")
    shell.run(f"cc -shared -fPIC -o wall_clock.so '{ROOT}/tests/harness/c/wall_clock.c'")
    with tarfile.open(archive) as members:
        recorded_at = max(member.mtime for member in members)
    offset = shell.directory / "clock-offset"
    offset.write_text(str(int(recorded_at + 3600 - time.time())))
    shell.environment |= {
        "LD_PRELOAD": str(shell.directory / "wall_clock.so"),
        "WALL_CLOCK_OFFSET": str(offset),
    }


def assert_complete(shell):
    version = cluster_version(shell)
    for name in NAMESPACES:
        jobs = shell.json(f"bbq peek {name}/jobs")
        large = "".join(f"{number}\n" for number in range(1, 20_001))
        assert [job["body"] for job in jobs] == ["retried", "leased", "urgent", "delayed", "fair", large]
        assert (jobs[2]["priority"], jobs[2]["attributes"], jobs[4]["fairness_key"]) == (
            9,
            {"a": "b"},
            "tenant",
        )
        for queue, error in [("jobs", "busy"), ("jobs.dead", "declined")]:
            assert error in shell.run(f"bbq peek {name}/{queue} --failures")
        [queue] = shell.json(f"bbq queue show {name}/jobs")
        assert (queue["labels"], queue["settings"]["max_in_flight_per_key"]) == ({"team": "shop"}, 2)
        assert queue["settings"].get("max_in_flight") == (5 if version >= 19 else None)
        assert "Europe/Berlin" in shell.run(f"bbq schedule show {name}/yearly")
        assert ("@every 365d" in shell.run("bbq schedule list")) == (version >= 21)
        assert shell.json(f"bbq topic list {name}/")[0]["discard_unroutable"] == (version >= 22)
        assert name in shell.run("bbq token list")
        assert (f"jwt:system:serviceaccount:{name}:*" in shell.run("bbq token list")) == (version >= 23)
        assert "42" in shell.json(f"bbq message show {name}/exports finished")[0]["result"]
        assert shell.json(f"bbq message show {name}/exports waiting")[0]["state"] != "succeeded"
        if version >= EVERY_TREE_SINCE:
            assert shell.json(f"bbq message show {name}/purged purged")[0]["state"] == "dropped"
        if version >= HOLDS_SINCE:
            [story] = shell.json(f"bbq message show {name}/held story")
            assert (story["earlier_errors"][0]["error"], story["last_error"]) == ("cause", "effect")
            assert "throttled to 5/h" in shell.run(f"bbq backlog {name}/held")
            assert 'kind "mail" was paused' in shell.run(f"bbq explain {name}/held 2")
            assert "fairness key has a rate" in shell.run(f"bbq explain {name}/held 4")
            assert f"{name}/mail:send" in shell.run("bbq schedule list")
            assert f"read:{name}/*" in shell.run("bbq token list")
    if version >= EVERY_TREE_SINCE:
        [queue] = shell.json("bbq queue show checkpoint/backlog")
        assert (queue["leased"], queue["scheduled"]) == (1, BACKLOG - 1)
        # Some messages of every page. Each body is its sequence number.
        numbers = [str(number) for number in range(1, BACKLOG, 97)]
        jobs = shell.json(f"bbq peek checkpoint/backlog --count {len(numbers)} {' '.join(numbers)}")
        assert [job["body"] for job in jobs] == numbers
        assert [job["state"] for job in jobs] == ["leased"] + ["scheduled"] * (len(numbers) - 1)
        assert "swept" not in shell.run("bbq queue list")


def assert_usable(shell):
    for name in NAMESPACES:
        shell.run(f"bbq publish --topic {name}/events --routing-key eu.new routed")
        assert [job["body"] for job in shell.json(f"bbq peek {name}/jobs")][6:] == ["routed"]
        assert shell.run(f"bbq subscribe {name}/ordered --count 2") == "first\nsecond\n"
    if cluster_version(shell) >= EVERY_TREE_SINCE:
        shell.run("bbq message promote checkpoint/backlog 300")
        assert shell.run("bbq subscribe checkpoint/backlog --count 1") == "300\n"


def test_every_supported_version_has_its_archives():
    expected = {archive_name(version) for version in range(BASELINE, newest_version() + 1)}
    for directory in (STORED, STORED / "cluster"):
        assert set(archives(directory)) == expected, "record a new version with `make stored`"


@pytest.mark.parametrize("source", ["directory", "backup"])
@pytest.mark.parametrize("archive", archives(STORED))
def test_the_state_of_a_release_is_complete(shell, archive, source):
    unpack(shell, STORED / archive)
    if source == "backup":
        shell.run("rm -r bbq-data; bbq restore backup --keep-tokens --data-dir bbq-data")
    server = shell.serve()
    shell.environment |= {
        "BBQ_URL": f"https://{shell.address}",
        "BBQ_CA_FILE": "bbq-data/ca.pem",
        "BBQ_TOKEN_FILE": "token",
    }
    assert archive_name(cluster_version(shell)) == archive
    assert_complete(shell)
    assert_usable(shell)
    assert server.stop(signal.SIGTERM) == 0
    shell.run("bbq check bbq-data")


@pytest.mark.parametrize("archive", archives(STORED / "cluster"))
def test_every_node_of_a_released_cluster_has_the_whole_state(shell, archive):
    unpack(shell, STORED / "cluster" / archive)
    cluster = Cluster(shell)
    cluster.open()
    assert archive_name(cluster_version(shell)) == archive
    # Followers forward reads, so only a leader shows its own copy.
    for node in NODES:
        cluster.make_leader(node)
        assert_complete(shell)
    assert_usable(shell)
    cluster.stop_and_check()


def fill(shell, name):
    shell.run(f"n={name}\n{FILL}")
    if cluster_version(shell) >= 19:
        shell.run(f"bbq queue update {name}/jobs --max-in-flight 5")
    if cluster_version(shell) >= 21:
        shell.run(f"bbq schedule create {name}/interval --cron '@every 365d' --queue {name}/ticks")
    if cluster_version(shell) >= 22:
        shell.run(f"bbq topic update {name}/events --discard-unroutable")
    if cluster_version(shell) >= 23:
        shell.run(f"bbq token create pods --for 'jwt:system:serviceaccount:{name}:*' --grant consume")
    if cluster_version(shell) >= HOLDS_SINCE:
        shell.run(f"n={name}\n{FILL_HOLDS}")
    if cluster_version(shell) >= EVERY_TREE_SINCE:
        shell.run(f"n={name}\n{FILL_PURGED}")
        # Paging can start a checkpoint, which would take the other namespace out of the journal.
        if name == "checkpoint":
            shell.run(f"n={name}\n{FILL_BACKLOG}")
    eventually("the dead-letter queue", lambda: f"{name}/jobs.dead" in shell.run("bbq queue list"))


def back_up_every_tree(shell, backup, directory):
    """Takes a checkpoint of the server in `directory`, and a backup of it. Fails if a tree has no rows.

    The checkpoint that deletes a queue adds a row to `sweeps`. The row stays on disk until the next checkpoint.
    """
    shell.run(f"""
        bbq queue create swept
        bbq publish swept deleted
        bbq backup {backup}.earlier
        bbq queue delete swept --yes
        bbq backup {backup}
    """)
    empty = empty_trees(shell.directory / backup, shell.directory / directory)
    assert not empty, f"these trees have no rows: {', '.join(empty)}; extend `fill`"


def store_standalone(shell, archive):
    for name, ending in zip(NAMESPACES, (signal.SIGTERM, signal.SIGKILL)):
        server = shell.serve(f"bbq serve {STORE_FLAGS}")
        shell.environment |= {"BBQ_PROFILE": "bbq-data/client.toml", "BBQ_URL": f"https://{shell.address}"}
        if name == "journal":
            back_up_every_tree(shell, "last-checkpoint", "bbq-data")
        fill(shell, name)
        shell.run("bbq token create reader --grant admin >token")
        server.stop(ending)
    # The backup comes from a copy, so that the directory stays as the kill left it.
    shell.run("cp -a bbq-data copy")
    shell.serve("bbq serve --data-dir copy")
    shell.environment["BBQ_URL"] = f"https://{shell.address}"
    back_up_every_tree(shell, "backup", "copy")
    # A server generates its keys and certificates again.
    shell.run(
        f"rm bbq-data/*.pem bbq-data/*.key bbq-data/spare; tar --numeric-owner -czf '{archive}' bbq-data backup token"
    )


def store_cluster(shell, archive):
    cluster = Cluster(shell, STORE_FLAGS)
    for name, start, ending in zip(
        NAMESPACES, (cluster.create, cluster.open), (signal.SIGTERM, signal.SIGKILL)
    ):
        start()
        if name == "journal":
            cluster.make_leader(1)
            back_up_every_tree(shell, "last-checkpoint", "node-1")
        fill(shell, name)
        cluster.wait_until_healthy()
        for node in NODES:
            cluster.stop(node, ending)
    # The nodes issue their certificates again from the cluster's CA.
    shell.run(f"rm node-*/server.pem node-*/*.key node-*/spare; tar --numeric-owner -czf '{archive}' node-*")


def record(store, archive):
    if archive.exists():
        print(f"kept {archive}")
        return
    with tempfile.TemporaryDirectory() as directory, Shell(Path(directory)) as shell:
        # A run that fails must leave no archive, because the next would keep it.
        store(shell, archive.name)
        archive.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(shell.directory / archive.name, archive)
    print(f"wrote {archive}")


if __name__ == "__main__":
    newest = archive_name(newest_version())
    record(store_standalone, STORED / newest)
    record(store_cluster, STORED / "cluster" / newest)
