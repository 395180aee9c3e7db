"""Runs the commands of deploy/README.md, and others, as a user would."""

import os
import re
import subprocess
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BINARY = os.environ.get("BBQ_BINARY")
TIMEOUT = 300


def blocks(section):
    """The shell blocks under that second-level heading."""
    text = (ROOT / "deploy/README.md").read_text().split(f"\n## {section}\n")[1].split("\n## ")[0]
    return re.findall(r"<!-- test:deploy -->\n```sh\n(.*?)```", text, re.DOTALL)


class Shell:
    """Runs scripts with bash in `directory`, or through `prefix` on another machine."""

    def __init__(self, directory, *prefix):
        self.directory = directory
        self._command = [*prefix, "bash"]

    def attempt(self, script):
        # In braces, bash reads all of the script before a command can consume it.
        script = f"set -euo pipefail\n{{\n{script}\n}} </dev/null"
        return subprocess.run(self._command, input=script, cwd=self.directory, text=True, capture_output=True, timeout=TIMEOUT)

    def __call__(self, script):
        result = self.attempt(script)
        assert result.returncode == 0, f"{script}\n{result.stdout}{result.stderr}"
        return result.stdout.strip()

    def until(self, script, text=""):
        """Repeats `script` until it succeeds and prints `text`."""
        deadline = time.monotonic() + TIMEOUT
        while (result := self.attempt(script)).returncode != 0 or text not in result.stdout:
            assert time.monotonic() < deadline, f"{script} has not printed {text!r}:\n{result.stdout}{result.stderr}"
            time.sleep(0.5)


def list_sqs_queues(url, create_key, curl="curl"):
    """A script that calls the SQS endpoint with the key that the command `create_key` prints."""
    return f"""export $({create_key})
        {curl} -fsS --aws-sigv4 aws:amz:us-east-1:sqs -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" -d Action=ListQueues {url}/"""


def log_in(print_address, curl="curl"):
    """A script that logs in to the web page, as its JavaScript does. A debug build lacks the page's own files."""
    return f"""address=$({print_address}); page=${{address%/#*}}
        {curl} -fsS -X POST -H "Origin: $page" --oauth2-bearer "${{address#*code=}}" "$page/login" """
