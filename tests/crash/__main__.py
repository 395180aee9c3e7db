"""Kills workers and servers under BBQ and under Celery on Redis, and counts the lost and doubled jobs of each.

`make crash-test` runs it. All systems get the same kills at the same times. It fails if BBQ leaves a job undone.
"""

import argparse
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import redis

sys.path.append(str(Path(__file__).resolve().parents[1] / "python"))

from launcher import HOST, Process, Server, clean_environment, free_port

TITLES = {
    "bbq": "BBQ, defaults",
    "celery-defaults": "Celery and Redis, defaults",
    "celery-safest": "Celery and Redis, safest",
}
VICTIMS = ("worker-1", "worker-2", "server")
SECONDS_BETWEEN_KILLS = 8
# The time without faults at the end, in which the workers catch up. Celery looks for abandoned jobs every 100 s.
RECOVERY_SECONDS = 135
ENVIRONMENT = {name: value for name, value in clean_environment().items() if not name.startswith("CELERY_")}


class System:
    """A server, two workers and a producer."""

    def __init__(self, name, bbq, directory):
        self.name, self.bbq, self.directory, self.processes = name, bbq, directory, {}
        self.port = free_port()

    def start(self, role):
        """Waits for nothing, so that a slow start of one system does not delay the kills of the others."""
        if role == "server" and self.name == "bbq":
            self.processes[role] = Server(self.bbq, self.directory, port=self.port).spawn()
        else:
            self.processes[role] = Process(
                self.command(role), self.directory / f"{role}.log", cwd=self.directory, env=ENVIRONMENT
            )

    def command(self, role):
        if role == "server":
            durability = (
                ["--appendonly", "yes", "--appendfsync", "always"] if self.name == "celery-safest" else []
            )
            return ["redis-server", "--bind", HOST, "--port", str(self.port), *durability]
        program = [sys.executable, Path(__file__).resolve().with_name("jobs.py"), self.name, str(self.port)]
        return [*program, "produce" if role == "producer" else "work"]

    def kill(self, *roles):
        for role in roles:
            if process := self.processes.pop(role, None):
                process.stop()

    def supervise(self):
        """Restarts whatever was killed or has exited, as systemd would."""
        for role in VICTIMS:
            if role not in self.processes or self.processes[role].poll() is not None:
                self.kill(role)
                self.start(role)

    def numbers(self, file):
        path = self.directory / file
        return Counter(path.read_text().split() if path.exists() else [])

    def stored(self):
        """The jobs that the server still has, and would deliver some day."""
        if self.name == "bbq":
            command = [self.bbq, "peek", "jobs", "--json", "--count=100000"]
            lines = subprocess.check_output(command, cwd=self.directory, env=ENVIRONMENT).splitlines()
            return {json.loads(line)["body"] for line in lines}
        server = redis.Redis(HOST, self.port)
        messages = [
            *map(json.loads, server.lrange("celery", 0, -1)),
            *(json.loads(it)[0] for it in server.hvals("unacked")),
        ]
        return {message["headers"]["id"] for message in messages}

    def report(self):
        """Prints a row of the table, and returns whether every confirmed job was done."""
        self.kill("producer", "worker-1", "worker-2")
        confirmed, done, stored = self.numbers("confirmed"), self.numbers("done"), self.stored()
        if not done:
            sys.exit(
                f"{self.name} ran no job:\n"
                + "".join(log.read_text()[-2000:] for log in self.directory.glob("*.log"))
            )
        undone, doubled = confirmed.keys() - done.keys(), [number for number in done if done[number] > 1]
        columns = [confirmed, undone - stored, undone & stored, doubled, self.numbers("refused")]
        print(f"| {TITLES[self.name]} |", *(f"{len(column):,} |" for column in columns))
        return not undone


def run_for(seconds, systems):
    for _ in range(seconds):
        time.sleep(1)
        for system in systems:
            system.supervise()


parser = argparse.ArgumentParser(prog="tests/crash", description=__doc__)
parser.add_argument("bbq", type=os.path.abspath, help="the server")
parser.add_argument("--kills", type=int, default=21, help="a third of them hit the server (default: 21)")
parser.add_argument("--seed", type=int, default=1, help="for the order of the kills (default: 1)")
flags = parser.parse_args()
if not shutil.which("redis-server"):
    sys.exit("redis-server is missing; install it, on Debian with `apt-get install redis-server`")
for number in (signal.SIGTERM, signal.SIGHUP):
    signal.signal(number, lambda *_: sys.exit("terminated"))

with ExitStack() as cleanup:
    systems = []
    for name in TITLES:
        directory = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="bbq-crash-"))
        systems.append(system := System(name, flags.bbq, Path(directory)))
        cleanup.callback(system.kill, *VICTIMS, "producer")
        system.start("server")
    run_for(SECONDS_BETWEEN_KILLS, systems)
    for system in systems:
        system.start("producer")
    victims = [VICTIMS[turn % len(VICTIMS)] for turn in range(flags.kills)]
    random.Random(flags.seed).shuffle(victims)
    for turn, victim in enumerate(victims, 1):
        run_for(SECONDS_BETWEEN_KILLS, systems)
        print(f"{turn} of {flags.kills}: kill -9 {victim}", file=sys.stderr)
        for system in systems:
            system.kill(victim)
    for system in systems:
        (system.directory / "stop").touch()
    print(f"{RECOVERY_SECONDS} s to catch up", file=sys.stderr)
    run_for(RECOVERY_SECONDS, systems)
    print(
        "| | confirmed | lost | still waiting | ran twice | publishes that failed |\n|---|--:|--:|--:|--:|--:|"
    )
    is_complete = {system.name: system.report() for system in systems}
sys.exit(0 if is_complete["bbq"] else "BBQ has left confirmed jobs undone")
