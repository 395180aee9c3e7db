"""Writes the results as Markdown: one line with the build and the machine, then the tables.

A published run replaces one marked section of docs/reference/performance.md, whose method is written by hand.
"""

import datetime
import json
import os
import platform
import re
import socket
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
PUBLISHED = SOURCES.parents[1] / "docs/reference/performance.md"
SERVERS = {"bbq": "BBQ", "redis": "Redis", "postgres": "PostgreSQL"}
#: The part of the machine's CPU that other programs may use without a warning on the page.
NOISE_MAX = 0.1
#: Linux's socket option, from <linux/in.h>.
IP_MTU = 14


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


def loopback_mtu():
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        probe.connect(probe.getsockname())
        return probe.getsockopt(socket.IPPROTO_IP, IP_MTU)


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
        f"{model[1] if model else platform.machine()}, {len(os.sched_getaffinity(0))} cores, "
        f"{memory_gib:.0f} GiB, Linux {platform.release()}, {file_system}, "
        f"fsync {statistics.median(fsyncs_ms):.2f} ms, MTU {loopback_mtu():,}."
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
    return f"### {LANGUAGES[language]}\n\n{table(header, lines)}"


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

    return (
        f"### Longest wait while a slot was free\n\n{table_of(slot_free)}\n\n"
        f"### Longest wait while a worker was not full\n\n{table_of(worker_not_full)}"
    )


def versions_section(rows, flags, servers):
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
    header = ["", "versions", "settings", "server"]
    return f"### Versions and settings\n\n{table(header, lines, figures=False)}"


def origin(flags, build, machine):
    """The line that names the command, the date, the build, the runs and the machine."""
    today = datetime.datetime.now(datetime.UTC).date()
    built = f"`{build.command}` at commit `{build.commit[:12]}`" if build else "**an unknown build**"
    command = "make bench-applications"
    if flags.mixed:
        command += " APPLICATIONS=--mixed"
        runs = "One run"
    elif flags.rounds == 1:
        runs = f"One run of {flags.seconds:g} s"
    else:
        runs = f"Medians of {flags.rounds} runs of {flags.seconds:g} s"
    return f"`{command}` on {today}, with {built}. {runs}. {machine}"


def render(results, *, flags, build, rows, servers, machine):
    sections = [origin(flags, build, machine)]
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
        sections += [throughput_section(language, results.runs, flags) for language in languages]
    if results.waits:
        sections.append(mixed_section(results.waits))
    if results.failures:
        sections.append("### Failed runs\n\n" + "\n".join(f"- {failure}" for failure in results.failures))
    sections.append(versions_section(rows, flags, servers))
    return "\n\n".join(sections) + "\n\n"


def replace_section(page, section, content):
    """Returns `page` with `content` between `<!-- generated:SECTION -->` and the next `<!-- end -->`."""
    begin, end = f"<!-- generated:{section} -->\n", "<!-- end -->\n"
    before, _, rest = page.partition(begin)
    if end not in rest:
        raise ValueError(f"the page needs the line {begin.strip()}, and later {end.strip()}")
    return before + begin + content + end + rest.partition(end)[2]
