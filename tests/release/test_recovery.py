"""Follows the documented ways to get data back: a restore, a salvage, commands as root, and a rescue."""

import os
import signal
import tempfile

from conftest import blocks
from launcher import eventually

from cluster import Cluster, serve_as_cluster

NOBODY = 65534


def test_clients_keep_their_ca_and_token_after_a_restore_with_the_saved_key(shell):
    server = shell.serve()
    shell.run("bbq queue create jobs; bbq publish jobs hello; bbq backup monday.backup")
    server.stop()
    printed = shell.run(
        """bbq restore monday.backup --data-dir "Ann's data" --keep-tokens; cp bbq-data/ca.key Ann*/"""
    )
    shell.serve(printed.split("`")[1])
    shell.environment |= {"BBQ_PROFILE": "bbq-data/client.toml", "BBQ_URL": f"https://{shell.address}"}
    assert shell.run("bbq subscribe jobs --count 1") == "hello\n"


def test_a_server_that_lost_its_journal_is_checked_and_salvaged(shell):
    check, salvage, _ = blocks("operations/recovery.md")
    server = shell.serve()
    shell.run("bbq queue create jobs; bbq publish jobs hello")
    assert server.stop(signal.SIGTERM) == 0
    shell.run("rm bbq-data/journal/*.seg")

    checked = shell.attempt(check)
    assert checked.returncode == 1 and "bbq salvage" in checked.stdout + checked.stderr
    shell.run(salvage)
    shell.run("rm -r bbq-data; bbq restore salvaged.backup --data-dir bbq-data; bbq check bbq-data")
    shell.serve()
    assert shell.run("bbq subscribe jobs --count 1") == "hello\n"


def test_root_works_on_a_data_directory_as_its_owner(shell):
    assert os.geteuid() == 0, "this test needs root, because it changes the owner of files"
    server = shell.serve()
    shell.run("bbq queue create jobs; bbq publish jobs hello; bbq backup backup")
    server.stop()
    serve_as_cluster(shell).stop()
    # As under systemd, only root may enter the parent directory.
    shell.run("chmod 700 .; mkdir -m 1777 open; mkdir restored service open/planted")
    shell.run(f"chown -R {NOBODY}:{NOBODY} bbq-data restored service open/*")
    restores = (f"restore backup --keep-tokens --data-dir {target}" for target in ("restored", "service/new"))
    for command in ("check bbq-data", "cluster force-new bbq-data", *restores):
        assert (
            shell.run(f"bbq {command} >&2; find bbq-data restored service -user root -o -group root") == ""
        ), command
    for target in ("open/planted", "open/planted/new"):
        assert "belongs to another user" in shell.run(f"! bbq restore backup --data-dir {target} 2>&1")

    shell.run("mkdir outside; echo secret > outside/file")
    links = (
        "-s ../outside/file linked/spare",
        "-s ../outside/file linked/identity-0",
        "-s ../outside linked/state",
        "outside/file linked/LOCK",
    )
    for link in links:
        shell.run(f"rm -rf linked; cp -a bbq-data linked; rm -rf {link.split()[-1]}; ln {link}")
        shell.run("bbq check linked || true; bbq cluster force-new linked || true")
        assert shell.run("find outside -mindepth 1 -printf '%p %U %s'") == "outside/file 0 7", link

    printed = shell.run("chown -R root restored/state; ! bbq check restored 2>&1")
    assert "must belong to the server's user" in printed and "DAMAGED" not in printed

    # If the owner can reach the directory, the command cannot read root's files either.
    with tempfile.TemporaryDirectory(dir="/tmp") as parent:
        shell.run(f"chmod 755 {parent}; cp -a bbq-data {parent}/data; bbq check {parent}/data")
        assert "Permission denied" in shell.run(
            f"ln -sf $PWD/bbq-data/FORMAT {parent}/data; ! bbq check {parent}/data 2>&1"
        )

        # A restore still works from a directory, or with settings, that only root can read.
        shell.run(f"mkdir {parent}/home; cp backup {parent}/home; touch {parent}/home/bbq.toml")
        shell.run(f"chown -R {NOBODY}:{NOBODY} {parent}/home; install -m 600 /dev/null {parent}/root.toml")
        restore = f"bbq restore {parent}/home/backup --data-dir {parent}/home"
        shell.run(f"{restore}/private-directory")
        shell.run(f"{restore}/private-settings --config {parent}/root.toml")
        # The owner's ./bbq.toml is trusted, and a third user's is not.
        shell.run(f"(cd {parent}/home; {restore}/own-settings)")
        shell.run(f"chown {NOBODY - 1} {parent}/home/bbq.toml")
        assert "belongs to another user" in shell.run(f"(cd {parent}/home; ! {restore}/refused 2>&1)")
        assert shell.run(f"find {parent}/home -user root -o -group root") == ""


def test_messages_that_a_cluster_lost_are_rescued_from_the_node_that_kept_them(shell):
    cluster = Cluster(shell)
    cluster.create()
    shell.run("bbq queue create jobs")
    cluster.wait_until_healthy()

    def publish_with(nodes, body):
        for node in nodes:
            cluster.start(node)
        eventually("a leader", lambda: "leader" in shell.run("bbq cluster status || true"))
        shell.run(f"bbq publish jobs {body}")

    for node in (3, 2, 1):
        cluster.stop(node, signal.SIGKILL)
    shell.run("cp -a node-2 older")
    publish_with((1, 2), "lost")
    # A leader knows that its confirmed entries are committed.
    cluster.make_leader(1)
    cluster.stop(2, signal.SIGKILL)
    cluster.stop(1)
    shell.run("rm -r node-2; mv older node-2")
    publish_with((2, 3), "later")
    cluster.start(1)
    cluster.wait_until_healthy()

    rescue = shell.start(
        "exec " + shell.run("bbq cluster force-new node-1/lost-*").split("start it: ")[1], until="bbq serves"
    )
    shell.run("BBQ_URL=https://127.0.0.1:7789 bbq subscribe jobs --count 1 | bbq publish jobs --lines -")
    assert rescue.stop(signal.SIGTERM) == 0
    shell.run("rm -r node-1/lost-*")
    cluster.make_leader(1)
    assert [job["body"] for job in shell.json("bbq peek jobs")] == ["later", "lost"]
