"""Publishes jobs, works on them and awaits their results, in BBQ, BullMQ and Celery, each with an fsync before it confirms.

`make bench-results` builds the programs and runs this. It prints a table of medians over the rounds.
"""

import argparse
import signal
import statistics
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

from processes import adopt_orphans
from programs import Program
from rows import LANGUAGES, ROWS
from servers import Servers

SYSTEMS = ["node/bbq", "bullmq/tuned", "bbq-asyncio", "celery/tuned"]
#: The numbers of jobs in flight. One gives the latency of an idle system.
CALLERS = (1, 64)
WARM_UP_S = 1


def measure(row, servers, flags, scratch):
    """Yields the number of callers, jobs a second, and the median and 99th percentile of the latency in ms."""
    with (
        tempfile.TemporaryDirectory(dir=scratch) as own,
        servers.start(row, Path(own)) as address,
        Program("worker", row, address, flags.programs, Path(own)) as worker,
        Program("producer", row, address, flags.programs, Path(own)) as producer,
    ):
        worker.ask("echo", "jobs", concurrency=max(CALLERS))
        # A worker may still be starting.
        producer.ask("round_trips", "jobs", tasks=2, warm_up_s=WARM_UP_S, measured_s=0)
        for callers in CALLERS:
            answer = producer.ask(
                "round_trips", "jobs", tasks=callers, warm_up_s=WARM_UP_S, measured_s=flags.seconds
            )
            latencies = answer["latencies_ms"]
            percentiles = statistics.quantiles(latencies, n=100)
            yield callers, len(latencies) / flags.seconds, percentiles[49], percentiles[98]


def main():
    def path(text):
        return Path(text).resolve()

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bbq", type=path, required=True, help="the server")
    parser.add_argument("--servers", type=path, required=True, help="where benches/servers.txt is installed")
    parser.add_argument(
        "--programs", type=path, required=True, help="where benches/applications/install built"
    )
    parser.add_argument(
        "--rounds", type=int, default=3, help="how often the systems run in turn (default: 3)"
    )
    parser.add_argument("--seconds", type=float, default=10, help="how long a run measures (default: 10)")
    flags = parser.parse_args()
    rows = [row for row in ROWS if row.is_selected_by(SYSTEMS)]
    # Unwinding ends the servers and the programs.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    adopt_orphans()
    runs = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="bbq-results-") as scratch:
        servers = Servers(flags.bbq, flags.servers, rows, Path(scratch))
        for row in rows * flags.rounds:
            for callers, *figures in measure(row, servers, flags, scratch):
                runs[row, callers].append(figures)
    print("| | jobs in flight | jobs a second | median, ms | 99 %, ms |\n|---|---|---|---|---|")
    for (row, callers), rounds in runs.items():
        rate, median, tail = map(statistics.median, zip(*rounds))
        print(
            f"| {LANGUAGES[row.language]}: {row.label} | {callers} | {rate:,.0f} | {median:.1f} | {tail:.1f} |"
        )


if __name__ == "__main__":
    main()
