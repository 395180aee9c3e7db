"""Writes the results as Markdown, with the machine, the versions and the settings."""

import datetime
import json
import os
import platform
import re
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path

import mixed
import throughput
from rows import LANGUAGES
from servers import TUNED_POSTGRES, TUNED_REDIS

SOURCES = Path(__file__).resolve().parent.parent
SERVERS = {"bbq": "BBQ", "redis": "Redis", "postgres": "PostgreSQL"}
#: The part of the machine's CPU that other programs may use without a warning on the page.
NOISE_MAX = 0.1


@dataclass(frozen=True)
class Build:
    #: Of the server and the clients.
    commit: str
    #: The command that built the server, such as `make release`.
    command: str


@dataclass
class Results:
    #: By row and case: the `throughput.Run` of each round.
    runs: dict = field(default_factory=dict)
    #: By row and mix: its `mixed.Waits`.
    waits: dict = field(default_factory=dict)
    failures: list = field(default_factory=list)
    #: For each turn of a row: the part of the machine's CPU that other programs used.
    noise: list = field(default_factory=list)


def output(*command):
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()


def describe_machine(directory):
    file_system = output("df", "--output=fstype", directory).split()[-1]
    if file_system == "tmpfs":
        sys.exit(
            f"{directory} is in memory, where an fsync costs nothing; name a directory on a disk with --dir"
        )
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    memory_gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    fsyncs_ms = []
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        for _ in range(200):
            began = time.perf_counter()
            file.write(b"." * 4096)
            os.fdatasync(file.fileno())
            fsyncs_ms.append(1000 * (time.perf_counter() - began))
    return (
        f"The machine: {model[1] if model else platform.machine()}, {len(os.sched_getaffinity(0))} cores, "
        f"{memory_gib:.0f} GiB, Linux {platform.release()}, {file_system}. "
        f"Appending 4 KiB with an fdatasync takes {statistics.median(fsyncs_ms):.2f} ms (median)."
    )


def version(*command):
    return re.search(r"\d+(\.\d+)+", output(*command).rpartition(": ")[2])[0]


def library_versions(row):
    """The pinned versions of a peer and of its client for the server."""
    if row.language == "node":
        pins = json.loads((SOURCES / "node/package.json").read_text())["dependencies"]
    elif row.language == "python":
        pins = dict(re.findall(r"^(\S+)==(\S+)", (SOURCES / "python/requirements.txt").read_text(), re.M))
    else:
        pins = dict(re.findall(r"/([\w-]+)(?:/v\d+)? v(\S+)", (SOURCES / "go/go.mod").read_text()))
    clients = {"bullmq": ["ioredis"], "asynq": ["go-redis"], "river": ["pgx"]}.get(
        row.system, ["redis", "hiredis"]
    )
    return ", ".join(f"{name} {pins[name]}" for name in [row.system, *clients])


def figure(value):
    """Three significant digits."""
    return f"{float(f'{value:.3g}'):,.0f}"


def table(header, lines, figures=True):
    rule = ["---"] + ["---:" if figures else "---"] * (len(header) - 1)
    return "\n".join("| " + " | ".join(cells) + " |" for cells in [header, rule, *lines])


def throughput_section(language, runs, flags):
    rows = [row for row in runs if row.language == language]

    def median(row, case):
        return statistics.median(run.rate for run in runs[row][case])

    def cells(row, case):
        own = runs[row][case]
        if not own:
            return ["failed", "", ""]
        rate = f"**{figure(median(row, case))}**"
        peers = [median(peer, case) for peer in rows if peer.settings == "tuned" and runs[peer][case]]
        ratio = f"{median(row, case) / max(peers):.2f}" if peers else ""
        seconds = statistics.median(run.seconds for run in own)
        return [rate, ratio, f"{seconds:.0f}"]

    titles = {"publish": f"publish from {throughput.TASKS} tasks"}
    titles |= {concurrency: f"worker with {concurrency} slots" for concurrency in flags.concurrency}
    header = ["jobs a second", *(cell for title in titles.values() for cell in (title, "×", "run, s"))]
    lines = [[row.label, *(cell for case in titles for cell in cells(row, case))] for row in rows]
    return f"## {LANGUAGES[language]}\n\n{table(header, lines)}"


def legend(flags):
    if flags.rounds == 1:
        figures = (
            "**Each figure comes from a single run**, so this page can't show how much it varies. "
            "Don't rely on a small difference. `--rounds` repeats the runs."
        )
    else:
        figures = (
            f"Each figure is the median of {flags.rounds} alternating runs. Don't rely on a small difference."
        )
    peers = 'A "tuned" peer has its best documented settings at BBQ\'s durability.'
    if flags.peer_defaults:
        peers += ' The rows with "defaults" change nothing in the peer or its server.'
    return f"{figures}\n\n{peers} × compares with the fastest tuned peer in that column. Servers and clients share the machine's cores."


def mixed_section(waits):
    def slot_free(result):
        verdict = ", over the goal" if result.slot_free_ms > mixed.GOAL_MS else ""
        return f"{result.slot_free_ms:,.0f}{verdict}"

    def worker_not_full(result):
        return f"{result.worker_not_full_ms:,.0f}"

    def table_of(cell):
        header = ["ms", *(LANGUAGES[row.language] + row.label.removeprefix("BBQ") for row in waits)]
        lines = [[name, *(cell(results[name]) for results in waits.values())] for name in mixed.MIXES]
        return table(header, lines)

    return f"""{mixed.WORKERS} BBQ worker processes with default settings ({mixed.SLOTS} slots each) share a queue. The first table has the longest time for which \
a published job had not started while a slot stayed free, in one run after a warm-up. The goal is {mixed.GOAL_MS} ms at most.
A handler counts as taking the slot of its worker that has been free longest.

{table_of(slot_free)}

The second table is stricter. It has the longest time for which a job waited while one worker never had all slots taken at once. \
That time also grows when a worker keeps starting 1 ms jobs but lacks CPU time.

{table_of(worker_not_full)}"""


def method_section(flags):
    durability = (
        "BBQ, River and the tuned rows fsync a job before they confirm it, and ack it after its handler."
    )
    if flags.peer_defaults:
        durability += ' Redis by default only writes occasional snapshots, so a crash loses confirmed jobs in the rows that say "no fsync".'
    return f"""## How we measure

- **Jobs** are 200 bytes: an id and random text. The peers add their own envelope. Both Python peers parse Redis's replies with hiredis.
- **Publish.** One process has {throughput.TASKS} tasks, goroutines or threads. Each publishes one job and waits for its confirmation. Dramatiq and Celery use threads. \
The figure counts the confirmations in {flags.seconds:g} s, after a warm-up of {throughput.PUBLISH_WARM_UP_S:g} s.
- **Worker.** One new worker process drains a backlog, while nothing is published. Its handler only notes the job's id and the time. \
The clock starts with the first handler. It stops when every job has been handled and the server answers that it holds no job, whether waiting or without an ack. \
So a job counts only once the server has its ack, also in a system that sends acks late or in batches.
- **Asking the server** takes some of its time, so we ask every {throughput.POLL_MAX_S:g} s during a run, and more often towards its end, down to every {1000 * throughput.POLL_MIN_S:g} ms. The wait for the last answer is part of the measured time.
- **The backlog** is sized to last a little over {flags.seconds:g} s, by the speed of another worker process in a short warm-up run. That is an estimate, so the tables say how long a run took. \
The backlog consists of the jobs of the publishing run, and more that are added in bulk. If the publishing run left too many, they stay in the server, and the worker gets a queue of its own. \
The worker starts as soon as the backlog is complete.
- **Rows** take turns, each with a restarted, empty server. A run can miss work that a server does less often than every {flags.seconds:g} s, such as PostgreSQL's checkpoints and vacuum.
- **Checks.** After publishing, the server must hold as many jobs as were confirmed. A worker must handle every job of its backlog, and leave none without an ack.
- **Durability.** {durability}
- **Connections** are on a loopback with an MTU of 1,500 bytes: with TLS for BBQ, in plaintext for the others.

The programs are in [benches/applications](../../benches/applications). `make bench-applications APPLICATIONS=--help` lists the flags, \
which add the peers' default settings and workers with 64 slots. [Another page](benchmarks-mixed-jobs.md) measures how long a job waits when fast and slow jobs share a queue, \
and [benchmarks.md](benchmarks.md) compares the servers, with clients in Rust."""


def versions_section(rows, flags, servers, machine):
    runtimes = {
        "node": ["node", "--version"],
        "python": [flags.programs / "python/venv/bin/python", "--version"],
        "go": ["go", "version", flags.programs / "go/program"],
    }
    tuned = {"redis": TUNED_REDIS, "postgres": TUNED_POSTGRES}
    lines = []
    for row in rows:
        options = tuned[row.server] if row.settings == "tuned" else {}
        settings = (
            ", ".join(f"`{name} {value or chr(34) * 2}`" for name, value in options.items()) or "defaults"
        )
        server = f"{SERVERS[row.server]} {version(servers.programs[row.server], '--version')}, {settings}"
        runtime = f"{LANGUAGES[row.language]} {version(*runtimes[row.language])}"
        libraries = runtime if row.is_bbq else f"{runtime}, {library_versions(row)}"
        lines.append([row.label, libraries, row.description, server])
    return f"## Versions and settings\n\n{table(['', 'versions', 'settings', 'server'], lines, figures=False)}\n\n{machine}"


def render(results, *, flags, build, rows, servers, machine):
    today = datetime.datetime.now(datetime.UTC).date()
    source = "**The server or the clients are not from a known build.**"
    if build:
        source = (
            f"The server and the clients were built from commit `{build.commit[:12]}`. "
            f"The server is the build of `{build.command}`."
        )
    if flags.mixed:
        title, command = "Jobs of 1 ms, 100 ms and 10 s", "make bench-applications APPLICATIONS=--mixed"
    else:
        title, command = "Benchmarks as applications use a job queue", "make bench-applications"
    sections = [f"# {title}", f"`{command}` wrote this page on {today}. {source}"]
    if delay := os.environ.get("FSYNC_DELAY_MS"):
        sections.append(
            f"**The disk is simulated**: with `FSYNC_DELAY_MS={delay}`, each fsync takes {delay} ms longer."
        )
    if noisy := sum(part > NOISE_MAX for part in results.noise):
        sections.append(
            f"**The machine was not quiet**: in {noisy} of the rows' {len(results.noise)} turns, other programs used over "
            f"{100 * NOISE_MAX:.0f} % of it. Those runs are included."
        )
    if results.runs:
        languages = dict.fromkeys(row.language for row in rows)
        sections += [
            legend(flags),
            *(throughput_section(language, results.runs, flags) for language in languages),
        ]
    if results.waits:
        sections.append(mixed_section(results.waits))
    if results.failures:
        sections.append("## Failed runs\n\n" + "\n".join(f"- {failure}" for failure in results.failures))
    if results.runs:
        sections.append(method_section(flags))
    sections.append(versions_section(rows, flags, servers, machine))
    return "\n\n".join(sections) + "\n"
