"""Finds the code blocks of the documentation, and runs commands as a reader would. Uses only the standard library."""

import re
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

from launcher import TIMEOUT

ROOT = Path(__file__).resolve().parents[2]
POSIX_SHELL = ("sh", "-e")
STRICT_BASH = ("bash", "-euo", "pipefail")
HEADING_OR_BLOCK = re.compile(
    r"^(?P<level>#+) (?P<heading>[^\n]+)|^(?:<!-- test:(?P<marker>[^\n]+) -->\n)?```(?P<language>\w*)\n(?P<text>.*?)^```$",
    re.DOTALL | re.MULTILINE,
)


class Block(NamedTuple):
    """A fenced code block. `marker` is the NAME of the `<!-- test:NAME -->` above it, or empty."""

    sections: tuple
    marker: str
    language: str
    text: str


def parse(page):
    """All code blocks of a page, which is given by its path in the repository."""
    found, headings = [], {}
    for match in HEADING_OR_BLOCK.finditer((ROOT / page).read_text()):
        if match["heading"]:
            level = len(match["level"])
            headings = {outer: heading for outer, heading in headings.items() if outer < level}
            headings[level] = match["heading"]
        else:
            found.append(
                Block(tuple(headings.values()), match["marker"] or "", match["language"], match["text"])
            )
    return found


def blocks(page, marker=None, *, section=None, language=None):
    """The texts of the blocks that match all given filters. A section includes its subsections."""
    found = [
        block.text
        for block in parse(page)
        if marker in (None, block.marker)
        and section in (None, *block.sections)
        and language in (None, block.language)
    ]
    assert found, f"{page} has no block with {marker=}, {section=} and {language=}"
    return found


class Shell:
    """Runs scripts in `directory`. `interpreter` reads each from its standard input, so it may be on another machine."""

    def __init__(self, directory, environment=None, *, interpreter=POSIX_SHELL, timeout=TIMEOUT):
        self.directory = directory
        self.environment = environment
        self._interpreter = interpreter
        self._timeout = timeout

    def attempt(self, script):
        """Runs a script that may fail, and returns its `CompletedProcess`."""
        # In braces, the shell reads all of the script before a command can consume it.
        script = f"{{\n{script}\n}} </dev/null\n"
        options = {"cwd": self.directory, "env": self.environment, "timeout": self._timeout}
        return subprocess.run(self._interpreter, input=script, text=True, capture_output=True, **options)

    def run(self, script):
        """Runs a script that must succeed. Returns its standard output, and passes on its standard error."""
        result = self.attempt(script)
        assert result.returncode == 0, f"{script}\n{result.stdout}{result.stderr}"
        sys.stderr.write(result.stderr)
        return result.stdout

    def __call__(self, script):
        """Like `run`, without the whitespace around the output."""
        return self.run(script).strip()

    def until(self, script, text=""):
        """Repeats `script` until it succeeds and prints `text`."""
        deadline = time.monotonic() + self._timeout
        while (result := self.attempt(script)).returncode != 0 or text not in result.stdout:
            assert time.monotonic() < deadline, (
                f"{script} has not printed {text!r}:\n{result.stdout}{result.stderr}"
            )
            time.sleep(0.5)
