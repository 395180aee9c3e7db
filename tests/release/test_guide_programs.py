"""Runs each example of the guides in three languages, against a server of its own, and compares the output."""

import re
import shlex
from itertools import pairwise

import pytest
from conftest import blocks, build_go
from guide_programs import GUIDES, PROGRAMS, TESTED_ELSEWHERE, compile_typescript, examples
from pages import parse

PAGES = sorted(GUIDES.glob("*.md"))
EXAMPLES = [example for page in PAGES for example in examples(page)]
each_example = pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: example.name)


@pytest.mark.parametrize(
    "page", [page for page in PAGES if page.stem not in TESTED_ELSEWHERE], ids=lambda page: page.stem
)
def test_each_python_program_with_an_output_is_an_example(page):
    found = [block for block in parse(page) if block.marker == "guide"]
    shown = [example.shown for example in examples(page) if example.shown]
    pairs = [(a.text, b.text) for a, b in pairwise(found) if (a.language, b.language) == ("python", "text")]
    assert pairs == shown
    if shown:
        assert [block.text for block in found if block.language == "python"] == [text for text, _ in shown]
        assert not [block for block in found if block.language in ("go", "ts")]


def test_each_directory_of_programs_belongs_to_a_guide():
    directories = {path.name for path in PROGRAMS.iterdir() if path.is_dir()}
    assert directories - TESTED_ELSEWHERE == {example.name for example in EXAMPLES}


@each_example
def test_the_guide_has_the_example_in_all_three_languages(example):
    assert example.linked == {"program.mts", "main.go"} | (set() if example.shown else {"program.py"})


@pytest.fixture(scope="module")
def compiled(tmp_path_factory):
    programs = {f"{example.name}.mts": example.read("program.mts") for example in EXAMPLES}
    return compile_typescript(tmp_path_factory.mktemp("typescript"), programs)


@pytest.fixture(scope="module")
def go_binaries(tmp_path_factory):
    programs = {example.name: example.read("main.go") for example in EXAMPLES}
    return build_go(tmp_path_factory.mktemp("go"), programs)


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


@each_example
def test_the_go_program_prints_what_its_guide_says(shell, example, go_binaries):
    shell.serve()
    assert shell.run(f"exec '{go_binaries[example.name]}'") == example.output


def test_the_commands_of_the_retry_guide_list_and_redrive_its_dead_letter(shell):
    program, _, failures, failures_output, redrive, redrive_output = blocks("guides/retry.md")
    shell.serve()
    (shell.directory / "program.py").write_text(program)
    shell.run("exec python program.py")
    shell.until("bbq peek reminders.dead", "mail-2")

    group_and_time = re.compile(r"^[0-9a-f]{16}|\S+Z\b", re.MULTILINE)
    assert group_and_time.sub("", shell.run(failures)) == group_and_time.sub("", failures_output)
    assert shell.run(redrive) == redrive_output
    assert shell.run("bbq subscribe reminders --count 1") == "nobody\n"
