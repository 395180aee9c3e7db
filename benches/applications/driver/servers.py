"""BBQ, Redis and PostgreSQL on loopback ports. A server runs only while its row is measured."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

from processes import Process

sys.path.append(str(Path(__file__).resolve().parents[3] / "tests/python"))

from launcher import Server, free_port

TUNED_REDIS = {"appendonly": "yes", "appendfsync": "always", "save": ""}
TUNED_POSTGRES = {"shared_buffers": "512MB", "max_wal_size": "4GB"}
# PostgreSQL refuses to run as root. In a user namespace it has another id, and can still read root's files.
UNPRIVILEGED = ["unshare", "--map-user=nobody"] if os.geteuid() == 0 else []


class Servers:
    """The servers of `rows`. `bbq` is BBQ's binary, and `prefix` has the packages of benches/servers.txt."""

    def __init__(self, bbq, prefix, rows, directory):
        programs = {"bbq": bbq, "redis": prefix / "bin/redis-server", "postgres": prefix / "bin/postgres"}
        self.programs = {row.server: programs[row.server] for row in rows}
        self.database = directory / "postgres"
        if "postgres" in self.programs:
            self.create_database()

    def create_database(self):
        self.database.mkdir()
        initdb = self.programs["postgres"].with_name("initdb")
        command = [initdb, "--auth=trust", "--username=bench", "--encoding=UTF8", "--locale=C", "-D", "."]
        subprocess.run([*UNPRIVILEGED, *command], cwd=self.database, check=True, stdout=subprocess.DEVNULL)

    def start(self, row, directory):
        """A context manager for the row's server. Its value is the address that the programs take."""
        start = {"bbq": self.bbq, "redis": self.redis, "postgres": self.postgres}[row.server]
        return start(self.programs[row.server], row.settings, free_port(), directory)

    @contextlib.contextmanager
    def bbq(self, program, _settings, port, directory):
        with Server(program, directory, port=port):
            yield str(directory / "bbq-data/client.toml")

    @contextlib.contextmanager
    def redis(self, program, settings, port, directory):
        options = {"bind": "127.0.0.1", "port": str(port), **(TUNED_REDIS if settings == "tuned" else {})}
        flags = [word for name, value in options.items() for word in (f"--{name}", value)]
        with Process("server", [program, *flags], directory) as server:
            server.wait_for_log("Ready to accept connections")
            yield f"127.0.0.1:{port}"

    @contextlib.contextmanager
    def postgres(self, program, settings, port, directory):
        options = {"listen_addresses": "127.0.0.1", "port": port, "unix_socket_directories": ""}
        options |= TUNED_POSTGRES if settings == "tuned" else {}
        flags = [f"--{name}={value}" for name, value in options.items()]
        with Process("server", [*UNPRIVILEGED, program, "-D", self.database, *flags], directory) as server:
            try:
                server.wait_for_log("ready to accept connections")
                yield f"127.0.0.1:{port}"
            finally:
                # A clean shutdown, because the next round uses the same database.
                server.child.send_signal(signal.SIGINT)
                server.child.wait(60)
