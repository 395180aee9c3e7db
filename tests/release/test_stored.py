"""Every release's data directories, standalone and of a cluster, and its backup must open, with all their state.

`make released` runs this file as a program, which adds the current version to stored/. Never change the others.
"""

import signal
import tempfile
from pathlib import Path

import pytest
from cluster import NODES, Cluster
from conftest import Shell
from launcher import eventually

STORED = Path(__file__).with_name("stored")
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
NAMESPACES = ("checkpoint", "journal")
STORE_FLAGS = "--set store.segment_bytes=16777216 --set store.checkpoint_interval_ms=3600000"


def assert_complete(shell):
    for name in NAMESPACES:
        jobs = shell.json(f"bbq peek {name}/jobs")
        large = "".join(f"{number}\n" for number in range(1, 20_001))
        assert [job["body"] for job in jobs] == ["retried", "leased", "urgent", "delayed", "fair", large]
        assert (jobs[2]["priority"], jobs[2]["attributes"], jobs[4]["fairness_key"]) == (9, {"a": "b"}, "tenant")
        for queue, error in [("jobs", "busy"), ("jobs.dead", "declined")]:
            assert error in shell.run(f"bbq peek {name}/{queue} --failures")
        [queue] = shell.json(f"bbq queue show {name}/jobs")
        assert (queue["labels"], queue["settings"]["max_in_flight_per_key"]) == ({"team": "shop"}, 2)
        assert "Europe/Berlin" in shell.run(f"bbq schedule show {name}/yearly")
        assert name in shell.run("bbq token list")
        assert "42" in shell.json(f"bbq message show {name}/exports finished")[0]["result"]
        assert shell.json(f"bbq message show {name}/exports waiting")[0]["state"] != "succeeded"


def assert_usable(shell):
    for name in NAMESPACES:
        shell.run(f"bbq publish --topic {name}/events --routing-key eu.new routed")
        assert [job["body"] for job in shell.json(f"bbq peek {name}/jobs")][6:] == ["routed"]
        assert shell.run(f"bbq subscribe {name}/ordered --count 2") == "first\nsecond\n"


@pytest.mark.parametrize("source", ["directory", "backup"])
@pytest.mark.parametrize("archive", sorted(path.name for path in STORED.glob("*.tar.gz")))
def test_the_state_of_a_release_is_complete(shell, archive, source):
    shell.run(f"tar --no-same-owner -xzf '{STORED / archive}'")
    if source == "backup":
        shell.run("rm -r bbq-data; bbq restore backup --keep-tokens --data-dir bbq-data")
    server = shell.serve()
    shell.environment |= {"BBQ_URL": f"https://{shell.address}", "BBQ_CA_FILE": "bbq-data/ca.pem", "BBQ_TOKEN_FILE": "token"}
    assert_complete(shell)
    assert_usable(shell)
    assert server.stop(signal.SIGTERM) == 0
    shell.run("bbq check bbq-data")


@pytest.mark.parametrize("archive", sorted(path.name for path in (STORED / "cluster").iterdir()))
def test_every_node_of_a_released_cluster_has_the_whole_state(shell, archive):
    shell.run(f"tar --no-same-owner -xzf '{STORED / 'cluster' / archive}'")
    cluster = Cluster(shell)
    cluster.open()
    # Followers forward reads, so only a leader shows its own copy.
    for node in NODES:
        cluster.make_leader(node)
        assert_complete(shell)
    assert_usable(shell)
    cluster.stop_and_check()


def fill(shell, name):
    shell.run(f"n={name}\n{FILL}")
    eventually("the dead-letter queue", lambda: f"{name}/jobs.dead" in shell.run("bbq queue list"))


def store_standalone(shell, archive):
    for name, ending in zip(NAMESPACES, (signal.SIGTERM, signal.SIGKILL)):
        server = shell.serve(f"bbq serve {STORE_FLAGS}")
        shell.environment |= {"BBQ_PROFILE": "bbq-data/client.toml", "BBQ_URL": f"https://{shell.address}"}
        fill(shell, name)
        shell.run("bbq token create reader --grant admin >token")
        server.stop(ending)
    # The backup comes from a copy, so that the directory stays as the kill left it.
    shell.run("cp -a bbq-data copy")
    shell.serve("bbq serve --data-dir copy")
    shell.run(f"BBQ_URL=https://{shell.address} bbq backup backup")
    # Certificates would expire. A server generates them again.
    shell.run(f"rm bbq-data/*.pem bbq-data/*.key bbq-data/spare; tar --numeric-owner -czf '{archive}' bbq-data backup token")


def store_cluster(shell, archive):
    cluster = Cluster(shell, STORE_FLAGS)
    for name, start, ending in zip(NAMESPACES, (cluster.create, cluster.open), (signal.SIGTERM, signal.SIGKILL)):
        start()
        fill(shell, name)
        cluster.wait_until_healthy()
        for node in NODES:
            cluster.stop(node, ending)
    # Server certificates would expire. The nodes issue them again from the cluster's CA.
    shell.run(f"rm node-*/server.pem node-*/*.key node-*/spare; tar --numeric-owner -czf '{archive}' node-*")


if __name__ == "__main__":
    for store, parent in [(store_standalone, STORED), (store_cluster, STORED / "cluster")]:
        with tempfile.TemporaryDirectory() as directory, Shell(Path(directory)) as shell:
            archive = parent.resolve() / f"{shell.run('bbq --version').split()[1]}.tar.gz"
            store(shell, archive)
            print(f"wrote {archive}")
