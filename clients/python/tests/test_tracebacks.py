"""The reason of a failure has the handler's own frame, however much else competes for its 1 KiB."""

from typing import Any

import pytest
from bbq_client import Tasks
from bbq_client.message import REASON_BYTES_MAX
from bbq_client.testing import RecordingDelivery, run_handler, run_inline

INSTALLED = "/venv/lib/site-packages"
LIBRARY = """
def descend(depth, then):
    return descend(depth - 1, then) if depth else then()

def fail():
    raise OSError("é" * 5000)

def fail_with_causes(count=6):
    try:
        descend(40, lambda: fail_with_causes(count - 1) if count else fail())
    except OSError as error:
        raise OSError("x" * 5000) from error

# As in the methods that dataclasses and ORMs generate.
generated = eval("lambda: descend(40, fail)")

def decorate(function):
    return lambda *arguments: function(*arguments)
"""
APPLICATION = """
def helper(depth):
    return helper(depth - 1) if depth else descend(40, fail)

def middleware(job, run):
    return run()

{}
"""
HANDLERS = {
    "deep library": "def handle(*_): descend(80, fail)",
    "async": "async def handle(*_): descend(80, fail)",
    "causes": "def handle(*_): descend(40, fail_with_causes)",
    "deep application": "def handle(*_): helper(40)",
    "generated code": "@decorate\ndef handle(*_): descend(40, generated)",
    "decorator": "@decorate\ndef handle(*_): descend(80, fail)",
}


def load(source: str, directory: str, package: str, imports: dict[str, Any]) -> dict[str, Any]:
    module = {**imports, "__name__": package}
    exec(compile(source, f"{directory}/{package}/__init__.py", "exec"), module)
    return module


@pytest.mark.parametrize("wrappers", [0, 3], ids=["alone", "middleware"])
@pytest.mark.parametrize("directory", ["/srv", INSTALLED], ids=["checkout", "installed"])
@pytest.mark.parametrize("case", HANDLERS)
def test_a_reason_has_the_handlers_frame(case: str, directory: str, wrappers: int) -> None:
    library = load(LIBRARY, INSTALLED, "library", {})
    shop = load(APPLICATION.format(HANDLERS[case]), directory, "shop", library)
    middleware = [shop["middleware"]] * wrappers
    tasks = Tasks("shop", middleware=middleware)
    with run_inline(tasks) as jobs, pytest.raises(OSError):
        tasks.task(shop["handle"]).enqueue()
    for reason in (
        jobs[0].status().last_error,
        run_handler(shop["handle"], RecordingDelivery(), middleware=middleware).reason,
    ):
        assert reason.startswith("OSError: ") and len(reason.encode()) <= REASON_BYTES_MAX
        assert ", in handle" in reason and ", in fail" in reason
        assert "bbq_client" not in reason
        assert ("Caused by OSError" in reason) == (case == "causes")
