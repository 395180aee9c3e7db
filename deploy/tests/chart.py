"""Renders the chart."""

import subprocess
from pathlib import Path

import yaml

DEPLOY = Path(__file__).parent.parent
CHART = DEPLOY / "helm/bbq"


def helm_template(*options, chart=CHART):
    command = ["helm", "template", "bbq", chart, "--kube-version", "1.34.0", *options]
    return subprocess.run(command, capture_output=True, text=True)


def render_all(*options, chart=CHART):
    result = helm_template(*options, chart=chart)
    assert result.returncode == 0, result.stderr
    return [found for found in yaml.safe_load_all(result.stdout) if found]


def first_of_each_kind(objects):
    return {found["kind"]: found for found in reversed(objects)}


def render(*options, chart=CHART):
    """Returns the first object of each kind."""
    return first_of_each_kind(render_all(*options, chart=chart))
