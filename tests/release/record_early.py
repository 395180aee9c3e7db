"""Records the samples of an early format, which early_formats/__init__.py describes. Never replaces a sample.

    BBQ_BINARY=OLD_BINARY target/clients/python/venv/bin/python -B tests/release/record_early.py COMMIT

OLD_BINARY is `bbq` as built from COMMIT.
"""

import json
import re
import shutil
import sys
import tempfile
import time
import tomllib
from pathlib import Path

from conftest import ROOT, Shell
from early_formats import COMMITS, archive, sample_names
from early_formats.api import Api, load_methods
from early_formats.fill import Filler
from launcher import HOST, READY_BANNER, eventually, free_port

# The files of a data directory that clients depend on, and that no backup has.
OLD_FILES = ("FORMAT", "tokens.json", "ca.pem", "ca.key", "server.pem", "server.key")
# From format 6 on, a cluster keeps its CA in its configuration.
NODE_FILES = ("node.json", "identity-0", "identity-1", "journal/config-0", "journal/config-1")


class Node:
    """A server of the format `version`. `launcher.Server` passes settings that format 1 lacks."""

    def __init__(self, shell, version, directory):
        self._shell, self.directory = shell, shell.directory / directory
        self.plaintext, self.sqs = (f"{HOST}:{free_port()}" for _ in range(2))
        settings = ["operations_listen=", f"plaintext.listen={self.plaintext}"]
        if version >= 3:
            settings += ["web.listen=off"]
        if version >= 6:
            settings += ["memory=128MiB", f"sqs.listen={self.sqs}"]
        flags = " ".join(f"--set {setting}" for setting in settings)
        self._command = f"exec bbq serve --data-dir {directory} --listen {HOST}:{free_port()} {flags}"

    def start(self, flags=""):
        self.process = self._shell.start(f"{self._command} {flags}", until="" if flags else READY_BANNER)

    def admin_token(self):
        return tomllib.loads((self.directory / "client.toml").read_text())["token"]

    def copy_files(self, target):
        for name in OLD_FILES + NODE_FILES:
            if (self.directory / name).exists():
                (target / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(self.directory / name, target / name)


def without_last_use(state):
    return state | {"tokens": [token | {"last_used_at": None} for token in state["tokens"]]}


def store(shell, version, name):
    """Leaves the sample's files in the directory `sample`."""
    started_at = time.time()
    sample = shell.directory / "sample"
    sample.mkdir()
    shell.run(f"git -C '{ROOT}' archive {COMMITS[version]} proto | tar -x")
    methods = load_methods(shell.directory / "proto")
    node = Node(shell, version, "bbq-data")
    node.start()
    filler = Filler(version, Api(methods, node.plaintext, node.admin_token()))

    if name == "cluster":
        for number in (2, 3):
            ticket = re.search(r"bbq-join-\S+", shell.run("bbq cluster invite"))[0]
            joined = Node(shell, version, f"node-{number}")
            joined.start(f"--join {ticket}")
            eventually("the node to join", lambda n=number: len(filler.api("GetCluster")["nodes"]) == n)
        eventually("three voters", lambda: "LEARNER" not in str(filler.api("GetCluster")))
        filler.small()
    else:
        if name == "standalone":
            filler.before_kill(node.sqs)
        else:
            filler.acked_id()
        node.process.stop()
        node.start()
        filler.api = Api(methods, node.plaintext, node.admin_token())
        if name == "standalone":
            filler.after_restart()

    def back_up():
        """Returns the state, unless background work changed the state during the backup."""
        before = filler.api.state(filler.ids)
        shell.run("rm -f sample/backup; bbq backup sample/backup")
        state = filler.api.state(filler.ids)
        return without_last_use(before) == without_last_use(state) and state

    state = eventually("a backup of a steady state", back_up)
    if name == "standalone" and version >= 6:
        assert b"\x05pages" in (sample / "backup").read_bytes(), "nothing was paged out; extend `backlog`"
    node.copy_files(sample / "old")
    if name == "cluster":
        joined.copy_files(sample / "old-joined")
    record = state | {
        "format": version,
        "commit": COMMITS[version],
        "started_at": started_at,
        "recorded_at": time.time(),
        "admin_token": node.admin_token(),
        "secrets": filler.secrets,
    }
    (sample / "record.json").write_text(json.dumps(record, sort_keys=True))


def main(commit):
    [version] = [version for version, known in COMMITS.items() if commit.startswith(known)]
    for name in sample_names(version):
        target = archive(version, name)
        if target.exists():
            print(f"kept {target}")
            continue
        with tempfile.TemporaryDirectory() as directory, Shell(Path(directory)) as shell:
            store(shell, version, name)
            # A run that fails must leave no archive, because the next would keep it.
            shell.run("cd sample; tar --numeric-owner -c * | gzip -9 >../sample.tar.gz")
            target.parent.mkdir(exist_ok=True)
            shutil.move(shell.directory / "sample.tar.gz", target)
        print(f"wrote {target}")


if __name__ == "__main__":
    main(sys.argv[1])
