"""Finds the examples of the guides, and compiles TypeScript programs with this checkout's client.

An example is one program in Python, TypeScript and Go, and the output that all three print. The page shows the
Python program and the output, and then links to `program.mts` and `main.go` in examples/guides/NAME.
An example that the page only links to has `program.py` and `output.txt` in that directory too.
"""

import os
import re
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from conftest import ROOT
from launcher import TIMEOUT
from pages import HEADING_OR_BLOCK

GUIDES = ROOT / "docs/guides"
PROGRAMS = ROOT / "examples/guides"
# The programs of these guides need more than a server, such as a separate worker, and have their own tests.
TESTED_ELSEWHERE = {"django", "other-languages", "outbox", "sqs", "tasks", "testing", "workers"}
# Where clients/typescript/conformance/prepare builds the client.
TYPESCRIPT_CLIENT = (
    Path(os.environ.get("BBQ_CLIENTS_TARGET", ROOT / "target/clients")).resolve() / "typescript"
)
LINK = re.compile(r"\]\(\.\./\.\./examples/guides/([\w-]+)/(program\.py|program\.mts|main\.go)\)")


class Example(NamedTuple):
    """`shown` has the Python program and its output, if the page shows them. `linked` names the linked files."""

    name: str
    shown: tuple[str, str] | None
    linked: set[str]

    def read(self, file):
        return (PROGRAMS / self.name / file).read_text()

    @property
    def python(self):
        return self.shown[0] if self.shown else self.read("program.py")

    @property
    def output(self):
        return self.shown[1] if self.shown else self.read("output.txt")


def examples(page):
    """The examples of a page. Links belong to the blocks above them, with no heading in between."""
    text = page.read_text()
    boundaries = list(HEADING_OR_BLOCK.finditer(text))
    found = {}
    for link in LINK.finditer(text):
        name, file = link.groups()
        if name in TESTED_ELSEWHERE:
            continue
        if name not in found:
            above = [match for match in boundaries if match.end() < link.start()][-2:]
            kinds = [(match["marker"], match["language"]) for match in above]
            is_shown = kinds == [("guide", "python"), ("guide", "text")]
            has_file = (PROGRAMS / name / "program.py").exists()
            shown = (above[0]["text"], above[1]["text"]) if is_shown and not has_file else None
            found[name] = Example(name, shown, set())
        found[name].linked.add(file)
    return list(found.values())


class Compiled(NamedTuple):
    directory: Path
    tsc: subprocess.CompletedProcess


def compile_typescript(directory: Path, programs: Mapping[str, str]) -> Compiled:
    """Writes the programs, given by file name, to `directory`, and compiles each NAME.mts to NAME.mjs.

    tsc writes its output despite a type error, so only a test that checks `Compiled.tsc` fails for one.
    """
    (directory / "node_modules").mkdir()
    (directory / "node_modules/bbq-client").symlink_to(TYPESCRIPT_CLIENT)
    (directory / "node_modules/@types").symlink_to(TYPESCRIPT_CLIENT / "node_modules/@types")
    for name, text in programs.items():
        (directory / name).write_text(text)
    options = "--strict --noUncheckedIndexedAccess --verbatimModuleSyntax --skipLibCheck --types node --target es2022 --module nodenext"
    command = [TYPESCRIPT_CLIENT / "node_modules/.bin/tsc", *options.split(), *programs]
    tsc = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    return Compiled(directory, tsc)
