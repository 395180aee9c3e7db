"""BBQ, Redis and PostgreSQL on loopback ports. A server runs only while its row is measured."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from processes import Process

sys.path.append(str(Path(__file__).resolve().parents[3] / "tests/python"))

from launcher import Server, free_port

TUNED_REDIS = {"appendonly": "yes", "appendfsync": "always", "save": ""}
TUNED_POSTGRES = {"shared_buffers": "512MB", "max_wal_size": "4GB"}


def find(server):
    """The program of "redis" or "postgres"."""
    name, package = {"redis": ("redis-server", "redis-server"), "postgres": ("postgres", "postgresql")}[
        server
    ]
    debian = sorted(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"), key=lambda path: float(path.parts[-3]))
    program = shutil.which(name) or (debian and debian[-1])
    if not program:
        sys.exit(f"{name} is not installed; `apt-get install --no-install-recommends {package}`")
    # initdb is beside the real postgres, but redis-server behaves by the name under which it is called.
    return Path(program).resolve() if server == "postgres" else Path(program)


class Servers:
    def __init__(self, bbq, rows, directory):
        self.programs = {row.server: bbq if row.is_bbq else find(row.server) for row in rows}
        self.database = directory / "postgres"
        # PostgreSQL refuses to run as root.
        self.database_user = {"user": "postgres", "group": "postgres"} if os.geteuid() == 0 else {}
        if "postgres" in self.programs:
            self.create_database()

    def create_database(self):
        self.database.mkdir()
        if self.database_user:
            self.database.parent.chmod(0o755)
            shutil.chown(self.database, **self.database_user)
        initdb = self.programs["postgres"].with_name("initdb")
        command = [initdb, "--auth=trust", "--username=bench", "--encoding=UTF8", "--locale=C", "-D", "."]
        subprocess.run(
            command, cwd=self.database, check=True, stdout=subprocess.DEVNULL, **self.database_user
        )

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
        with Process(
            "server", [program, "-D", self.database, *flags], directory, **self.database_user
        ) as server:
            try:
                server.wait_for_log("ready to accept connections")
                yield f"127.0.0.1:{port}"
            finally:
                # A clean shutdown, because the next round uses the same database.
                server.child.send_signal(signal.SIGINT)
                server.child.wait(60)
