"""What today's API must show for a recorded state, once the backup is converted.

The expectations come from each build's documentation, and share no code with the converter.
"""

import copy
from datetime import datetime

from . import RETRY_DELAY_SECONDS
from .api import body_of

# Settings whose meaning has changed. A row applies to the formats below its number, if the old settings meet its
# condition, and has the values that give the old behaviour today.
TRANSLATIONS = [
    (6, lambda old: "max_attempts" not in old, {"max_attempts": 0}),
    (6, lambda old: "retry_backoff" not in old, {"retry_backoff": {"initial": "0s"}}),
    (6, lambda old: "dead_letter_queue" not in old, {"discard_dead_letters": True}),
    (6, lambda old: "dead_letter_queue" in old, {"dead_letter_expired": True}),
    (13, lambda old: True, {"outcome_retention": "259200s"}),
]
# In every early format, a publish that matched no binding succeeded.
TOPIC_TRANSLATION = {"discard_unroutable": True}

READY, LEASED, BLOCKED, SCHEDULED, RETRYING, PENDING = (
    f"MESSAGE_STATE_{name}" for name in ("READY", "LEASED", "BLOCKED", "SCHEDULED", "RETRYING", "DEAD")
)
# A restore ends every lease. These running jobs, named by their bodies, were to get no further attempt.
ENDED_JOBS = {
    "cancelled while running": "JOB_STATE_CANCELLED",
    "replaced while running": "JOB_STATE_REPLACED",
}


class Between:
    """Equals every timestamp from `earliest` to `latest`, which are in seconds since 1970."""

    def __init__(self, earliest, latest):
        self._earliest, self._latest = earliest - 0.0005, latest + 0.0005

    def __eq__(self, other):
        return isinstance(other, str) and self._earliest <= seconds(other) <= self._latest

    def __repr__(self):
        return f"Between({self._earliest}, {self._latest})"


def seconds(timestamp):
    return datetime.fromisoformat(timestamp).timestamp()


def without(item, *fields):
    return {name: value for name, value in item.items() if name not in fields}


def comparable_settings(settings):
    """Without a backoff, `multiplier` and `max` have no effect."""
    if settings["retry_backoff"].get("initial") == "0s":
        return settings | {"retry_backoff": {"initial": "0s"}}
    return settings


def settings(version, old):
    translated = dict(old)
    for below, applies, values in TRANSLATIONS:
        if version < below and applies(old):
            translated |= values
    return comparable_settings(translated)


def comparable_message(version, peeked):
    """A blocked message counts as ready, because a server finds out only when delivery reaches the message."""
    peeked = {"attempts": 0, "message": {}} | peeked
    if peeked["state"] in (READY, BLOCKED):
        peeked = without(peeked, "ready_at") | {"state": READY}
    # Earlier formats stored no errors.
    return peeked if version >= 6 else without(peeked, "last_failure")


def message(record, old):
    new = without(old, "attempt") | {"attempts": old.get("attempt", old.get("attempts", 0))}
    if new["state"] == "MESSAGE_STATE_PARKED":
        new["state"] = BLOCKED
    if new["state"] == LEASED:
        new |= {"state": READY, "attempts": new["attempts"] - 1}
    elif record["format"] == 1 and body_of(old) == "leased by a stream":
        # Format 1 showed every lease, even this one, which a restart ended and `max_attempts` did not count.
        new["attempts"] = 0
    if new["state"] == "MESSAGE_STATE_DELAYED":
        # Before format 13, a snooze after a failure was stored like a retry.
        is_snoozed = record["format"] >= 13 and body_of(old).startswith("snoozed")
        has_failed = new["attempts"] > 0 or "last_failure" in old
        new["state"] = RETRYING if has_failed and not is_snoozed else SCHEDULED

    if record["format"] < 6:
        if new["state"] == RETRYING:
            times = (record["started_at"], record["recorded_at"])
            new["ready_at"] = Between(*(time + RETRY_DELAY_SECONDS for time in times))
        if new["state"] == SCHEDULED:
            due = seconds(old["published_at"]) + float(old["message"]["delay"].removesuffix("s"))
            new["ready_at"] = Between(due, due)
        attributes = old.get("message", {}).get("attributes", {})
        if "bbq-dead-letter-queue" in attributes:
            new["attempts"] = int(attributes["bbq-dead-letter-attempts"])
            new["dead_letter"] = {
                "source_queue": attributes["bbq-dead-letter-queue"],
                "source_sequence": attributes["bbq-dead-letter-sequence"],
                "reason": attributes["bbq-dead-letter-reason"],
            } | ({"attempts": new["attempts"]} if new["attempts"] else {})
    return comparable_message(record["format"], new)


def messages(record, queue):
    recorded = record["queues"][queue]["messages"]
    return [message(record, old) for old in recorded if body_of(old) not in ENDED_JOBS]


def comparable_status(status):
    """`version` is opaque. Format 13 did not show the time of a purge."""
    is_purged = status.get("drop_reason", "").lower().endswith("purged")
    return without(status, "version", *(["finished_at"] if is_purged else []))


def status(old):
    new = comparable_status(old)
    if "drop_reason" in old:
        new["drop_reason"] = f"DROP_REASON_{old['drop_reason'].upper()}"
    if old["state"] == "JOB_STATE_RUNNING":
        # Each running job of the samples is in its first attempt.
        new = without(new, "attempts", "started_at", "progress") | {"state": "JOB_STATE_READY"}
    return new


def token(old):
    """The time of the last use is saved only now and then."""
    new = copy.deepcopy(without(old, "last_used_at"))
    for grant in new["grants"]:
        if "queues" in grant:
            grant["queue_pattern"] = grant.pop("queues")
    return new
