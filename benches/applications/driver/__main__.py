"""BBQ beside the job queues of Node.js, Python and Go, as applications use them.

`make bench-applications` builds the programs and runs this. Without flags it measures each row three times, in about 40
minutes, and replaces its section of docs/reference/performance.md. It exits with 1 if a run failed or a mix missed its
goal; the section is written anyway, and says so.
"""

import argparse
import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import mixed
import page
import throughput
from processes import Failure, adopt_orphans, others_cpu_s
from programs import Program
from rows import ROWS
from servers import Servers

ROOT = Path(__file__).resolve().parents[3]


def parse_flags():
    def path(text):
        return Path(text).resolve()

    parser = argparse.ArgumentParser(prog="benches/applications/driver", description=__doc__)
    flag = parser.add_argument
    flag(
        "--bbq",
        type=path,
        default=ROOT / "target/packages/bbq",
        help="the server (default: that of `make release`)",
    )
    flag("--servers", type=path, required=True, help="where benches/servers.txt is installed")
    flag(
        "--programs",
        type=path,
        default=ROOT / "target/applications",
        help="where benches/applications/install built",
    )
    flag("--seconds", type=float, default=30, help="about how long a run measures (default: %(default)s)")
    flag(
        "--rounds", type=int, default=3, help="how often the rows are measured in turn (default: %(default)s)"
    )
    flag(
        "--concurrency",
        type=int,
        nargs="+",
        choices=throughput.CONCURRENCIES,
        default=[8],
        help="a worker's slots (default: 8)",
    )
    flag("--peer-defaults", action="store_true", help="also measure each peer with its default settings")
    flag(
        "--mixed",
        action="store_true",
        help="instead of jobs a second, measure waits in mixes of fast and slow jobs",
    )
    flag(
        "--only",
        type=lambda text: text.split(","),
        default=[],
        help="only these rows, such as go or node/bbq,celery/tuned",
    )
    flag(
        "--dir",
        type=path,
        help="where the servers keep their data, on a real disk (default: the temporary directory)",
    )
    flag(
        "--out",
        type=path,
        default=page.PUBLISHED,
        help="the file to write (default: a section of docs/reference/performance.md, if the build is known)",
    )
    flags = parser.parse_args()
    flags.concurrency = sorted(set(flags.concurrency))
    if flags.rounds < 1 or flags.seconds <= 0:
        parser.error("--rounds and --seconds must be positive")
    if flags.mixed:
        # The mixes measure prefetching, which a generated client does not do, and a transport does not change.
        rows = [row for row in ROWS if row.is_bbq and row.system not in ("bbq-generated", "bbq-http2")]
    else:
        rows = [row for row in ROWS if row.is_bbq or row.settings == "tuned" or flags.peer_defaults]
    for selector in flags.only:
        if not any(row.is_selected_by([selector]) for row in rows):
            parser.error(f"{selector} matches none of {', '.join(row.name for row in rows)}")
    return flags, [row for row in rows if row.is_selected_by(flags.only)]


def find_build(flags, rows):
    """The `page.Build` of the server and the programs, or None if it is unknown. Then docs/ is not written."""

    def provenance(question):
        answer = subprocess.run(
            [ROOT / "tools/provenance", question, flags.bbq], capture_output=True, text=True
        )
        if answer.returncode != 0:
            raise Failure(answer.stderr.strip())
        return answer.stdout.strip()

    try:
        commit = provenance("check")
        stamps = {flags.programs / row.language / "commit" for row in rows}
        if not all(stamp.exists() and stamp.read_text().strip() == commit for stamp in stamps):
            raise Failure(
                f"the programs were not built from {commit[:8]}; run benches/applications/install again"
            )
        return page.Build(commit, provenance("build"))
    except Failure as problem:
        if flags.out == page.PUBLISHED:
            sys.exit(f"{problem}\nTo measure anyway, write a page that names no build: --out FILE")
        return None


def main():
    flags, rows = parse_flags()
    build = find_build(flags, rows)
    # Servers and clients would take settings from these variables.
    for name in [name for name in os.environ if name.startswith("BBQ_")]:
        del os.environ[name]
    # Unwinding ends the servers and the programs.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    adopt_orphans()
    results = page.Results()
    runs, waits, failures = results.runs, results.waits, results.failures

    with tempfile.TemporaryDirectory(prefix="bbq-applications-", dir=flags.dir) as scratch:
        machine = page.describe_machine(scratch)
        servers = Servers(flags.bbq, flags.servers, rows, Path(scratch))

        @contextlib.contextmanager
        def run(row, title):
            """Starts the row's server, and yields a function that starts a program. Records a failure."""
            began, others_before = time.monotonic(), others_cpu_s()
            print(f"{title:9} {row.name:28}", end=" ", flush=True)
            with tempfile.TemporaryDirectory(dir=scratch) as own, servers.start(row, Path(own)) as address:
                try:
                    yield lambda name: Program(name, row, address, flags.programs, Path(own))
                except Failure as failure:
                    print(f"FAILED: {failure}")
                    failures.append(f"{row.name}, {title}: {str(failure).splitlines()[0]}")
            took = time.monotonic() - began
            results.noise.append(max(others_cpu_s() - others_before, 0) / took / os.cpu_count())
            print(f"  ({took:.1f} s; other programs used {results.noise[-1]:.0%} of the CPU)", flush=True)

        if flags.mixed:
            print("ms that a job waited while a slot was free (while a worker was not full), for each mix")
            for row in rows:
                with run(row, "mixed") as start_program:
                    waits[row] = mixed.measure(start_program)
                    print(
                        *(
                            f"{mix.slot_free_ms:5.0f} ({mix.worker_not_full_ms:.0f})"
                            for mix in waits[row].values()
                        ),
                        end="",
                    )
        else:
            runs.update({row: {case: [] for case in ["publish", *flags.concurrency]} for row in rows})
            print(f"jobs a second: publish, then workers of concurrency {flags.concurrency}")
            for number in range(1, flags.rounds + 1):
                for row in rows if number % 2 else reversed(rows):
                    with run(row, f"round {number}") as start_program:
                        for case, result in throughput.measure(
                            row, flags.concurrency, start_program, flags.seconds
                        ):
                            runs[row][case].append(result)
                            print(f"{result.rate:9,.0f} for {result.seconds:4.1f} s", end="", flush=True)

    text = page.render(results, flags=flags, build=build, rows=rows, servers=servers, machine=machine)
    if flags.out == page.PUBLISHED:
        section = "mixed-jobs" if flags.mixed else "applications"
        text = page.replace_section(flags.out.read_text(), section, text)
    flags.out.write_text(text)
    print(f"wrote {flags.out}")
    if failures:
        sys.exit(f"{len(failures)} runs failed")
    if any(mix.slot_free_ms > mixed.GOAL_MS for mixes in waits.values() for mix in mixes.values()):
        sys.exit(f"a job waited for over {mixed.GOAL_MS} ms while a slot was free")


main()
