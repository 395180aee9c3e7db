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


@dataclass
class Results:
    #: By row and case: the jobs a second of each round.
    rates: dict = field(default_factory=dict)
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
        sys.exit(f"{directory} is in memory, where an fsync costs nothing; name a directory on a disk with --dir")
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
    clients = {"bullmq": ["ioredis"], "asynq": ["go-redis"], "river": ["pgx"]}.get(row.system, ["redis", "hiredis"])
    return ", ".join(f"{name} {pins[name]}" for name in [row.system, *clients])


def figure(value):
    """Three significant digits."""
    return f"{float(f'{value:.3g}'):,.0f}"


def table(header, lines, figures=True):
    rule = ["---"] + ["---:" if figures else "---"] * (len(header) - 1)
    return "\n".join("| " + " | ".join(cells) + " |" for cells in [header, rule, *lines])


def throughput_section(language, rates):
    rows = [row for row in rates if row.language == language]
    tuned = [row for row in rows if row.settings == "tuned"]

    def cells(row, case):
        runs = rates[row][case]
        if not runs:
            return ["failed", ""]
        median = statistics.median(runs)
        best = max((statistics.median(rates[peer][case]) for peer in tuned if rates[peer][case]), default=0)
        spread = f"**{figure(median)}** ({figure(min(runs))}–{figure(max(runs))})"
        return [spread, f"{median / best:.2f}" if best else ""]

    titles = [f"publish from {throughput.TASKS} tasks"]
    titles += [f"worker, concurrency {concurrency}" for concurrency in throughput.CONCURRENCIES]
    header = ["jobs a second", *(cell for title in titles for cell in (title, "×"))]
    lines = [[row.label, *(cell for case in throughput.CASES for cell in cells(row, case))] for row in rows]
    return f"## {LANGUAGES[language]}\n\n{table(header, lines)}"


def mixed_section(waits):
    def cell(result):
        verdict = ", over the goal" if result.slot_free_ms > mixed.GOAL_MS else ""
        return f"**{result.slot_free_ms:,.0f}**{verdict} ({result.worker_not_full_ms:,.0f})"

    header = ["ms", *(LANGUAGES[row.language] + row.label.removeprefix("BBQ") for row in waits)]
    lines = [[name, *(cell(results[name]) for results in waits.values())] for name in mixed.MIXES]
    return f"""## Jobs of 1 ms, 100 ms and 10 s

{mixed.WORKERS} BBQ worker processes with default settings ({mixed.SLOTS} slots each) share a queue. The **first figure** is the longest time for which \
a published job had not started while a slot stayed free, in one run after a warm-up. The goal is {mixed.GOAL_MS} ms at most.
A handler counts as taking the slot of its worker that has been free longest. The figure in parentheses is stricter: the longest time for which a job \
waited while one worker never had all slots taken at once. It also grows when a worker keeps starting 1 ms jobs but lacks CPU time.

{table(header, lines)}"""


def method_section(flags):
    return f"""## How we measure

- **Jobs** are 200 bytes: an id and random text. The peers add their own envelope. Both Python peers parse Redis's replies with hiredis, also in the rows with defaults.
- **Publish.** One process has {throughput.TASKS} tasks, goroutines or threads. Each publishes one job and waits for its confirmation. Dramatiq and Celery use threads.
- **Worker.** One worker process drains a backlog, while nothing is published. Its handler only notes the job's id and the time. The figure counts handler starts, so it leaves out the start of the process and the last acks.
- **Runs** measure about {flags.seconds:g} s. A warm-up comes first: {throughput.WARM_UP["node"] * flags.seconds:g} s in Node.js, for its JIT compiler, and {throughput.WARM_UP["go"] * flags.seconds:g} s otherwise. A backlog is sized by the worker's speed in the previous round, up to {throughput.BACKLOG_MAX:,} jobs. Rows take turns, each with a restarted, empty server. Short runs can miss later work, such as compaction, checkpoints and vacuum, and Node.js may still be getting faster.
- **Checks.** After publishing, the server must hold as many jobs as were confirmed. A worker must handle every job of its backlog, and leave none without an ack.
- **Durability.** BBQ, River and the tuned rows fsync a job before they confirm it, and ack it after its handler. Redis by default only writes occasional snapshots, so a crash loses confirmed jobs in the rows that say "no fsync".
- **Connections** are on loopback: with TLS for BBQ, in plaintext for the others.

The programs are in [benches/applications](../benches/applications). `make bench-applications APPLICATIONS=--help` lists the flags. \
[benchmarks.md](benchmarks.md) compares the servers, with clients in Rust."""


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
        settings = ", ".join(f"`{name} {value or chr(34) * 2}`" for name, value in options.items()) or "defaults"
        server = f"{SERVERS[row.server]} {version(servers.programs[row.server], '--version')}, {settings}"
        runtime = f"{LANGUAGES[row.language]} {version(*runtimes[row.language])}"
        libraries = runtime if row.is_bbq else f"{runtime}, {library_versions(row)}"
        lines.append([row.label, libraries, row.description, server])
    return f"## Versions and settings\n\n{table(['', 'versions', 'settings', 'server'], lines, figures=False)}\n\n{machine}"


def render(results, *, flags, commit, rows, servers, machine):
    rates, waits, failures = results.rates, results.waits, results.failures
    today = datetime.datetime.now(datetime.UTC).date()
    source = (
        f"The server and the clients were built from commit `{commit[:12]}`."
        if commit
        else "**The server or the clients are not from a known commit.**"
    )
    sections = ["# Benchmarks as applications use a job queue", f"`make bench-applications` wrote this page on {today}. {source}"]
    if noisy := sum(part > NOISE_MAX for part in results.noise):
        sections.append(
            f"**The machine was not quiet**: in {noisy} of the rows' {len(results.noise)} turns, other programs used over "
            f"{100 * NOISE_MAX:.0f} % of it. Those runs are included, so check the ranges before you trust a ratio."
        )
    if rates:
        sections.append(
            f"Each figure is the **median** (lowest–highest) of {flags.rounds} alternating runs. Where ranges overlap, call it a tie.\n"
            'A peer has two rows: "tuned" has its best documented settings at BBQ\'s durability, and "defaults" changes nothing in it or its server.\n'
            "× compares with the fastest tuned peer in that column. Servers and clients share the machine's cores."
        )
        sections += [throughput_section(language, rates) for language in dict.fromkeys(row.language for row in rates)]
    if waits:
        sections.append(mixed_section(waits))
    if failures:
        sections.append("## Failed runs\n\n" + "\n".join(f"- {failure}" for failure in failures))
    sections += [method_section(flags), versions_section(rows, flags, servers, machine)]
    return "\n\n".join(sections) + "\n"
