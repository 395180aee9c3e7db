"""Runs every program in docs/guides against a server of its own, and compares its output with the page's.

An example is three blocks in a row: the program in Python, the same in TypeScript, and what both print.
"""

import os
import re
import shlex
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest
from conftest import ROOT
from launcher import TIMEOUT

GUIDES = ROOT / "docs/guides"
INDEX = GUIDES / "README.md"
PAGES = sorted(set(GUIDES.glob("*.md")) - {INDEX})
# Where clients/typescript/conformance/prepare builds the client.
TYPESCRIPT_CLIENT = Path(os.environ.get("BBQ_CLIENTS_TARGET", ROOT / "target/clients")).resolve() / "typescript"
BLOCK = re.compile(r"^(?P<marker><!-- test:guide -->\n)?```(?P<language>\w*)\n(?P<text>.*?)^```$", re.DOTALL | re.MULTILINE)


class Example(NamedTuple):
    name: str
    python: str
    typescript: str
    output: str


def examples(page):
    texts = [block["text"] for block in BLOCK.finditer(page.read_text())]
    triples = zip(texts[0::3], texts[1::3], texts[2::3])
    return [Example(f"{page.stem}-{number}", *triple) for number, triple in enumerate(triples, 1)]


def prose(page):
    return BLOCK.sub("", page.read_text())


def anchors(page):
    headings = re.findall(r"^#+ (.*)", prose(page), re.MULTILINE)
    return [re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings]


EXAMPLES = [example for page in PAGES for example in examples(page)]
each_example = pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: example.name)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_a_guide_is_in_the_index_and_all_its_blocks_belong_to_examples(page):
    assert f"]({page.name})" in INDEX.read_text()
    blocks = list(BLOCK.finditer(page.read_text()))
    assert [block["language"] for block in blocks] == ["python", "ts", "text"] * max(len(examples(page)), 1)
    assert all(block["marker"] for block in blocks)


def test_the_links_of_the_guides_resolve():
    for page in [INDEX, *PAGES]:
        for file, anchor in re.findall(r"\]\((?!\w+://)([^)#]*)#?([^)]*)\)", prose(page)):
            target = GUIDES / file if file else page
            assert target.exists(), f"{page.name} links to {file}"
            assert not anchor or anchor in anchors(target), f"{page.name} links to {file}#{anchor}"


class Compiled(NamedTuple):
    directory: Path
    tsc: subprocess.CompletedProcess


@pytest.fixture(scope="module")
def compiled(tmp_path_factory):
    """Compiles all TypeScript programs in one run. tsc writes them despite a type error, so that fails only one test."""
    directory = tmp_path_factory.mktemp("typescript")
    (directory / "node_modules").mkdir()
    (directory / "node_modules/bbq-client").symlink_to(TYPESCRIPT_CLIENT)
    (directory / "node_modules/@types").symlink_to(TYPESCRIPT_CLIENT / "node_modules/@types")
    for example in EXAMPLES:
        (directory / f"{example.name}.mts").write_text(example.typescript)
    options = "--strict --noUncheckedIndexedAccess --verbatimModuleSyntax --skipLibCheck --types node --target es2022 --module nodenext"
    command = [TYPESCRIPT_CLIENT / "node_modules/.bin/tsc", *options.split(), *(f"{example.name}.mts" for example in EXAMPLES)]
    return Compiled(directory, subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=TIMEOUT))


def test_the_typescript_programs_have_no_type_errors(compiled):
    assert compiled.tsc.returncode == 0, compiled.tsc.stdout + compiled.tsc.stderr


@each_example
def test_the_python_program_prints_what_its_guide_says(shell, example, capfd):
    shell.serve()
    (shell.directory / "program.py").write_text(example.python)
    assert shell.run("exec python program.py") == example.output
    # A worker that fails in its thread doesn't change the exit status.
    assert "Exception in thread" not in capfd.readouterr().err


@each_example
def test_the_typescript_program_prints_what_its_guide_says(shell, example, compiled):
    shell.serve()
    program = compiled.directory / f"{example.name}.mjs"
    assert shell.run(f"exec node {shlex.quote(str(program))}") == example.output
