"""Turns the exception that ended a handler into a nack and its reason.

Invariant: nothing here raises, however the exception's class behaves.
"""

from __future__ import annotations

import os
import traceback
from collections.abc import Iterator
from itertools import islice

from .errors import Permanent
from .message import REASON_BYTES_MAX, Nack, Seconds, seconds

# The limit on an exception's message if a stack trace follows, in bytes.
MESSAGE_BYTES_MAX = 512
# The limit on the message of a cause, in bytes.
CAUSE_BYTES_MAX = 200
# More causes and frames than this would not fit into a reason.
CAUSES_MAX, FRAMES_MAX = 4, 30
# The depth to which causes and exception groups are searched. Causes may form a cycle.
DEPTH_MAX = 32

_PACKAGE = os.path.dirname(__file__) + os.sep


class RetryAfter(Exception):
    """Raise this in a handler to retry the message after `delay` seconds instead of the queue's backoff."""

    delay: float | None = None

    def __init__(self, delay: Seconds, reason: str = "") -> None:
        self.delay = seconds(delay)
        # Unpickling, as after a process pool, calls this method with `args`.
        super().__init__(self.delay, reason)

    def __str__(self) -> str:
        return str(self.args[-1]) or f"retry in {self.delay} s"


class Snooze(Exception):
    """Raise this in a handler to get the message again after `delay` seconds. The attempt does not count."""

    delay: float | None = None

    def __init__(self, delay: Seconds) -> None:
        self.delay = seconds(delay)
        super().__init__(self.delay)


def nack_for(error: BaseException) -> Nack:
    """The nack that `error` asks for, directly, as a cause (`raise ... from`) or in an exception group."""
    try:
        request = _find_request(error, DEPTH_MAX)
        if isinstance(request, Snooze):
            return Nack(request.delay, snooze=True)
        delay = request.delay if isinstance(request, RetryAfter) else None
        return Nack(delay, dead_letter=isinstance(request, Permanent), reason=report(error))
    except BaseException:
        return Nack(reason=headline(error))


def _find_request(error: BaseException | None, depth: int) -> BaseException | None:
    """The outermost Permanent, RetryAfter or Snooze.

    In a group they rank in this order, and a Snooze counts only if no member has failed.
    """
    if error is None or depth == 0:
        return None
    if isinstance(error, Permanent | RetryAfter | Snooze):
        return error
    if isinstance(error, BaseExceptionGroup):
        members = [_find_request(member, depth // 2) for member in error.exceptions]
        for kind in (Permanent, RetryAfter):
            for member in members:
                if isinstance(member, kind):
                    return member
        if all(member is not None for member in members):
            return members[0]
    return _find_request(error.__cause__, depth - 1)


def report(error: BaseException) -> str:
    """`Type: message`, the application's frames from the innermost, and then the causes. At most 1 KiB."""
    sections = [[headline(error, MESSAGE_BYTES_MAX), *_frames(error)]]
    for cause in islice(_causes(error, {id(error)}), CAUSES_MAX):
        sections.append([f"Caused by {headline(cause, CAUSE_BYTES_MAX)}", *_frames(cause)])
    if len(sections) == len(sections[0]) == 1:
        return headline(error, REASON_BYTES_MAX)
    while True:
        text = "\n".join(line for section in sections for line in section)
        # Outer frames make room for the causes, but each exception keeps its innermost one.
        longest = max(reversed(sections), key=len)
        if len(text.encode(errors="replace")) <= REASON_BYTES_MAX or len(longest) <= 2:
            return _cut(text, REASON_BYTES_MAX)
        longest.pop()


def headline(error: BaseException, size: int = MESSAGE_BYTES_MAX) -> str:
    """`Type: message` in one line, with at most `size` bytes of the message."""
    text = _cut(" ".join(message_of(error)[:size].splitlines()), size)
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


def message_of(error: BaseException) -> str:
    try:
        return str(error)
    except BaseException:
        return "<str() failed>"


def _frames(error: BaseException) -> list[str]:
    frames = [(frame.f_code, line) for frame, line in traceback.walk_tb(error.__traceback__)]
    lines = (
        f'  File "{code.co_filename}", line {line}, in {code.co_name}'
        for code, line in reversed(frames)
        if not code.co_filename.startswith(_PACKAGE)
    )
    return list(islice(lines, FRAMES_MAX))


def _causes(error: BaseException, seen: set[int]) -> Iterator[BaseException]:
    """The members of a group, and the cause or context, each followed by its own causes."""
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    for cause in (*members, error.__cause__ if error.__suppress_context__ else error.__context__):
        if cause is not None and id(cause) not in seen:
            seen.add(id(cause))
            yield cause
            yield from _causes(cause, seen)


def _cut(text: str, size: int) -> str:
    return text.encode(errors="replace")[:size].decode(errors="ignore")
