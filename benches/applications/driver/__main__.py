"""BBQ beside the job queues of Node.js, Python and Go, as applications use them.

`make bench-applications` builds the programs and runs this. It exits with 1 if a run failed or a mix missed its goal;
the page is written anyway, and says so.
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
PAGE = ROOT / "docs/reference/benchmarks-applications.md"


def parse_flags():
    def path(text):
        return Path(text).resolve()

    parser = argparse.ArgumentParser(prog="benches/applications/driver", description=__doc__)
    flag = parser.add_argument
    flag("--bbq", type=path, default=ROOT / "target/packages/bbq", help="the server (default: that of `make release`)")
    flag("--programs", type=path, default=ROOT / "target/applications", help="where benches/applications/install built")
    flag("--part", choices=["throughput", "mixed"], help="only the jobs a second, or only the mixes of fast and slow jobs")
    flag("--rounds", type=int, default=5, help="how often the rows' throughput is measured in turn (default: 5)")
    flag("--seconds", type=float, default=0.8, help="about how long a run measures, after its warm-up (default: %(default)s)")
    flag("--only", type=lambda text: text.split(","), default=[], help="only these rows, such as go or node/bbq,celery/tuned")
    flag("--dir", type=path, help="where the servers keep their data, on a real disk (default: the temporary directory)")
    flag("--out", type=path, default=PAGE, help="the page; docs/reference/benchmarks-applications.md, the default, needs a known commit")
    flags = parser.parse_args()
    if flags.rounds < 1 or flags.seconds <= 0:
        parser.error("--rounds and --seconds must be positive")
    for selector in flags.only:
        if not any(row.is_selected_by([selector]) for row in ROWS):
            parser.error(f"{selector} matches none of {', '.join(row.name for row in ROWS)}")
    return flags


def find_commit(flags, rows):
    """The commit of the checkout, the server and the programs. Without one, docs/ is not written."""
    checked = subprocess.run([ROOT / "tools/provenance", "check", flags.bbq], capture_output=True, text=True)
    commit, problem = checked.stdout.strip(), checked.stderr.strip()
    if checked.returncode == 0:
        stamps = {flags.programs / row.language / "commit" for row in rows}
        if all(stamp.exists() and stamp.read_text().strip() == commit for stamp in stamps):
            return commit
        problem = f"the programs were not built from {commit[:8]}; run benches/applications/install again"
    if flags.out == PAGE:
        sys.exit(f"{problem}\nTo measure anyway, write a page that names no commit: --out FILE")
    return None


def main():
    flags = parse_flags()
    rows = [row for row in ROWS if row.is_selected_by(flags.only) and (row.is_bbq or flags.part != "mixed")]
    commit = find_commit(flags, rows)
    # Servers and clients would take settings from these variables.
    for name in [name for name in os.environ if name.startswith("BBQ_")]:
        del os.environ[name]
    # Unwinding ends the servers and the programs.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    adopt_orphans()
    results = page.Results()
    rates, waits, failures = results.rates, results.waits, results.failures

    with tempfile.TemporaryDirectory(prefix="bbq-applications-", dir=flags.dir) as scratch:
        machine = page.describe_machine(scratch)
        servers = Servers(flags.bbq, rows, Path(scratch))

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

        if flags.part != "mixed":
            rates.update({row: {case: [] for case in throughput.CASES} for row in rows})
            print(f"jobs a second: publish, then workers of concurrency {throughput.CONCURRENCIES}")
            for number in range(1, flags.rounds + 1):
                for row in rows if number % 2 else reversed(rows):
                    with run(row, f"round {number}") as start_program:
                        throughput.measure(row, rates[row], start_program, flags.seconds)
                        print(*(f"{runs[-1]:9,.0f}" for runs in rates[row].values()), end="")
        if flags.part != "throughput" and (bbq_rows := [row for row in rows if row.is_bbq]):
            print("ms that a job waited while a slot was free (while a worker was not full), for each mix")
            for row in bbq_rows:
                with run(row, "mixed") as start_program:
                    waits[row] = mixed.measure(start_program)
                    print(*(f"{mix.slot_free_ms:5.0f} ({mix.worker_not_full_ms:.0f})" for mix in waits[row].values()), end="")

    flags.out.write_text(page.render(results, flags=flags, commit=commit, rows=rows, servers=servers, machine=machine))
    print(f"wrote {flags.out}")
    if failures:
        sys.exit(f"{len(failures)} runs failed")
    if any(mix.slot_free_ms > mixed.GOAL_MS for mixes in waits.values() for mix in mixes.values()):
        sys.exit(f"a job waited for over {mixed.GOAL_MS} ms while a slot was free")


main()
