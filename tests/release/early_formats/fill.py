"""Fills a server of an early format with every feature that the format had. None had `Message.kind`.

A message's body says which state the message is left in. Whatever waits does so for more than an hour, because the
test's clock starts an hour after the recording.
"""

import random
import time
from collections import defaultdict
from datetime import UTC, datetime, timedelta

from launcher import eventually

from . import RETRY_DELAY_SECONDS
from .api import as_dict, call_sqs, encode

DAY = 24 * 3600
RETRY_DELAY = f"{RETRY_DELAY_SECONDS}s"
REPLACE = "IF_EXISTS_REPLACE"


def days(count):
    return f"{count * DAY}s"


class Filler:
    """`version` is the format. Replace `api` after a restart."""

    def __init__(self, version, api):
        self.version, self.api = version, api
        # The `CreateTokenResponse` of each token, by name.
        self.secrets = {}
        # The message IDs that were published, by queue.
        self.ids = defaultdict(set)
        self._streams = []

    def create(self, name, **settings):
        self.api("CreateQueue", name=name, settings=settings)

    def publish(self, queue, body, **fields):
        if "id" in fields:
            self.ids[queue].add(fields["id"])
        return self.api.publish(queue, body, **fields)["sequence"]

    def take(self, queue):
        return self.api.receive(queue)[0]["receipt"]

    def lease(self, queue, body, **fields):
        """Publishes a message and leases it. The queue must have no other ready message."""
        sequence = self.publish(queue, body, **fields)
        [delivery] = self.api.receive(queue)
        assert delivery["sequence"] == sequence, delivery
        return delivery["receipt"]

    def ack(self, queue, receipt, **fields):
        self.api("Ack", queue=queue, receipts=[receipt], **fields)

    def nack(self, queue, receipt, **fields):
        self.api("Nack", queue=queue, receipts=[receipt], **fields)

    def subscribe(self, queue, **fields):
        """Leases one message to a stream, which stays open."""
        stream = self.api.start(
            "Subscribe",
            queue=queue,
            max_in_flight=1,
            lease_duration="43200s",
            consumer_name="stream",
            **fields,
        )
        self._streams.append(stream)
        next(response for response in stream if as_dict(response).get("deliveries"))

    def wait_for_count(self, queue, count):
        def has_count():
            names = [listed["name"] for listed in self.api.list("ListQueues", "queues")]
            return queue in names and len(self.api.list("PeekMessages", "messages", queue=queue)) == count

        eventually(f"{count} messages in {queue}", has_count)

    def token(self, name, grants, **fields):
        pattern_field = "queue_pattern" if self.version >= 3 else "queues"
        grants = [{"permission": f"PERMISSION_{key}", pattern_field: value} for key, value in grants.items()]
        self.secrets[name] = self.api("CreateToken", name=name, grants=grants, **fields)
        return self.secrets[name]["token"]["id"]

    def before_kill(self, sqs_address):
        self.tokens()
        self.settings()
        self.unordered()
        self.ordered()
        self.dead_letters()
        self.removals()
        self.deduplication()
        self.topics_and_transactions()
        self.streams("released")
        if self.version >= 6:
            self.flow_control()
            self.schedules()
            self.sqs(sqs_address)
        if self.version >= 13:
            self.outcomes()
            self.unfinished_jobs()
        if self.version >= 6:
            self.backlog()

    def after_restart(self):
        self.streams("streamed")
        self.publish("jobs", "ready, after the restart")

    def small(self):
        self.token("publisher", {"PUBLISH": "jobs"})
        self.create("jobs")
        self.ack("jobs", self.lease("jobs", "acked"))
        self.lease("jobs", "leased")
        self.publish("jobs", "ready", attributes={"a": "b"}, priority=3)
        self.publish("jobs", "delayed", delay=days(20))

    def acked_id(self):
        self.create("payments", deduplication_window=days(1))
        self.ack("payments", self.lease("payments", "acked", deduplication_id="acked"))

    def tokens(self):
        self.token("publisher", {"PUBLISH": "jobs"})
        self.token("consumer", {"CONSUME": "shop/*"})
        self.token("manager", {"MANAGE": "shop/*", "PUBLISH": "defaults"})
        self.token("second-admin", {"ADMIN": ""})
        self.token("expiring", {"PUBLISH": ""}, time_to_live=days(30))
        self.token("expired", {"PUBLISH": ""}, time_to_live="1800s")
        self.api("RevokeToken", id=self.token("revoked", {"ADMIN": ""}))
        if self.version >= 3:
            self.token("certificate", {"CONSUME": "jobs"}, certificate_name="spiffe://example.org/worker")
            rotated = self.token("rotated", {"PUBLISH": "jobs"})
            self.secrets["successor"] = self.api("RotateToken", id=rotated, overlap="43200s")
        if self.version >= 6:
            self.token("sqs", {"MANAGE": "aws/*"}, sqs={"namespace": "aws"})

    def settings(self):
        self.create("defaults")
        self.create("shop/failed")
        settings = {
            "durability": "DURABILITY_BUFFERED",
            "lease_duration": "77s",
            "max_attempts": 7,
            "retry_backoff": {"initial": "1.500s", "multiplier": 2.5, "max": "600s"},
            "dead_letter_queue": "shop/failed",
            "time_to_live": days(25),
            "max_messages": 1234,
            "max_bytes": 5_678_901,
            "overflow": "OVERFLOW_DROP_OLDEST",
            "deduplication_window": "7200s",
            "single_active_consumer": True,
            "paused": True,
        }
        if self.version >= 3:
            settings["description"] = "Every setting, and ünïcödé"
        if self.version >= 6:
            settings |= {
                "processing_timeout": "900s",
                "delay": "5s",
                "dead_letter_expired": True,
                "rate_limit": {"messages": 50, "period": "60s", "burst": 5},
                "max_in_flight_per_key": 3,
                "circuit_breaker": {"failures": 9, "max_probe_interval": "7s", "max_open": "7200s"},
            }
        if self.version >= 13:
            settings["outcome_retention"] = days(40)
        self.create("shop/settings", **settings)
        if self.version >= 6:
            self.api("UpdateQueue", name="shop/settings", labels={"team": "shop", "empty": ""})
            self.create("discarding", discard_dead_letters=True, max_attempts=0)
            self.create("no-backoff", retry_backoff={"initial": "0s"})
        # The defaults of `multiplier` and `max` have changed.
        self.create("partial-backoff", retry_backoff={"initial": "3s"})
        self.create("paused", paused=True, time_to_live=days(25))
        self.publish("paused", "ready")
        self.create("shop/jobs")
        self.publish("shop/jobs", "ready")
        self.create("at-most-once", delivery="DELIVERY_MODE_AT_MOST_ONCE")
        for body in ("delivered", "ready 1", "ready 2"):
            self.publish("at-most-once", body)
        self.api.receive("at-most-once")

    def unordered(self):
        self.create("jobs", retry_backoff={"initial": RETRY_DELAY, "max": RETRY_DELAY})
        self.ack("jobs", self.lease("jobs", "acked"))
        self.nack("jobs", self.lease("jobs", "retrying after a backoff"), reason="busy")
        self.nack("jobs", self.lease("jobs", "retrying twice", priority=4), delay="0s", reason="first")
        self.nack("jobs", self.take("jobs"), delay=RETRY_DELAY, reason="second\nline")
        self.lease("jobs", "leased")
        self.nack("jobs", self.lease("jobs", "leased again", priority=2), delay="0s", reason="first")
        self.take("jobs")
        self.publish("jobs", "leased after a delay", delay="0.001s")
        self.take("jobs")
        if self.version >= 6:
            self.nack("jobs", self.lease("jobs", "snoozed"), snooze=True, delay=days(2))
            self.nack("jobs", self.lease("jobs", "snoozed after a failure"), delay="0s", reason="first")
            self.nack("jobs", self.take("jobs"), snooze=True, delay=days(2))
        self.nack("jobs", self.lease("jobs", "ready again"), delay="0s", reason="first")
        for priority in (0, 9, 1, 5, 9):
            self.publish("jobs", f"ready at priority {priority}", priority=priority)
        self.publish("jobs", "ready with attributes", attributes={"a": "b", "empty": "", "ü": "ß"})
        self.publish("jobs", "ready after a delay", delay="0.001s")
        self.publish("jobs", "ready with a time to live", time_to_live=days(10))
        self.publish("jobs", "delayed", delay=days(20))
        self.publish("jobs", "delayed less", delay=days(3), priority=7, time_to_live=days(10))
        self.publish("jobs", "")
        self.publish("jobs", bytes(range(256)))
        if self.version >= 13:
            date = datetime.now(UTC).replace(microsecond=0) + timedelta(days=400)
            self.publish("jobs", "delayed until a date", deliver_at=date.isoformat())

        self.create("large")
        self.lease("large", "leased " + "large " * 12_000)
        self.publish("large", random.Random(0).randbytes(34_000))
        self.publish("large", "delayed " + "large " * 7_000, delay=days(20))

        # Several chunks, of which the first is partly consumed.
        self.create("chunks")
        messages = [{"body": encode(f"{number} {'compressible ' * 8}")} for number in range(1, 701)]
        self.api("Publish", queue="chunks", messages=messages)
        receipts = [delivery["receipt"] for delivery in self.api.receive("chunks", 30)]
        self.api("Ack", queue="chunks", receipts=receipts[:10] + receipts[11::2])

    def ordered(self):
        self.create("fifo", ordering="ORDERING_FIFO")
        self.ack("fifo", self.lease("fifo", "acked"))
        self.lease("fifo", "leased")
        self.create("fifo-retrying", ordering="ORDERING_FIFO")
        self.nack("fifo-retrying", self.lease("fifo-retrying", "retrying"), delay=RETRY_DELAY, reason="busy")
        for queue in ("fifo", "fifo-retrying"):
            for number in (1, 2, 3):
                self.publish(queue, f"waiting {number}")

        self.create("keys", ordering="ORDERING_BY_KEY")
        self.lease("keys", "leased", ordering_key="a")
        self.nack("keys", self.lease("keys", "retrying", ordering_key="b"), delay=RETRY_DELAY, reason="busy")
        for number, key in enumerate("abab"):
            self.publish("keys", f"blocked {number}", ordering_key=key)
        # To reach this message, delivery must block the earlier ones.
        self.ack("keys", self.lease("keys", "acked", ordering_key="c"))
        for number, key in enumerate("cabc"):
            self.publish("keys", f"waiting {number}", ordering_key=key)

    def dead_letters(self):
        self.create("failed")
        self.create("failing", dead_letter_queue="failed", max_attempts=2)
        self.nack("failing", self.lease("failing", "redriven"), dead_letter=True, reason="outage")
        self.wait_for_count("failed", 1)
        self.api("RedriveMessages", queue="failed")
        redriven = self.take("failing")
        receipt = self.lease("failing", "dead by a nack", priority=6, attributes={"a": "b"})
        self.nack("failing", receipt, dead_letter=True, reason="declined")
        self.nack("failing", self.lease("failing", "dead after two attempts"), delay="0s", reason="first")
        self.nack("failing", self.take("failing"), delay="0s")
        self.wait_for_count("failed", 2)
        self.nack("failing", redriven, delay="0s")

        expiry = {"dead_letter_expired": True} if self.version >= 6 else {}
        self.create("expiring", dead_letter_queue="failed", **expiry)
        self.publish("expiring", "dead by its time to live", time_to_live="0.050s")
        self.wait_for_count("failed", 3)

        # Before format 6, dead letters ignored the limit.
        self.create("full", max_messages=1)
        self.publish("full", "ready")
        for queue, target in [("into-full", "full"), ("into-missing", "missing")]:
            self.create(queue, dead_letter_queue=target)
            self.nack(queue, self.lease(queue, "pending"), dead_letter=True, reason="declined")

        # Before format 6, a queue without a dead-letter queue discarded its dead letters.
        self.create("plain")
        self.nack("plain", self.lease("plain", "dead"), dead_letter=True, reason="declined")
        if self.version >= 6:
            self.wait_for_count("plain.dead", 1)

    def removals(self):
        self.create("deleted")
        self.publish("deleted", "deleted with its queue")
        self.api("DeleteQueue", name="deleted")
        self.create("emptied")
        self.ack("emptied", self.lease("emptied", "acked"))
        self.create("purged")
        self.lease("purged", "leased")
        self.publish("purged", "purged")
        self.publish("purged", "purged while delayed", delay=days(20))
        self.api("PurgeQueue", name="purged")
        self.publish("purged", "ready 1")
        if self.version >= 3:
            sequences = [self.publish("purged", "deleted"), self.publish("purged", "deleted", delay=days(20))]
            self.publish("purged", "ready 2")
            self.api("DeleteMessages", queue="purged", sequences=sequences)
            promoted = self.publish("purged", "ready after a promotion", delay=days(20))
            method = "PromoteMessages" if self.version >= 6 else "BringForwardMessages"
            self.api(method, queue="purged", sequences=[promoted])
        self.create("overflowing", max_messages=2, overflow="OVERFLOW_DROP_OLDEST")
        for body in ("dropped", "ready 1", "ready 2"):
            self.publish("overflowing", body)

    def deduplication(self):
        self.create("unique", deduplication_window=days(1))
        # Earlier formats have another hash, so the ID of an acked message is in a sample of its own.
        if self.version >= 13:
            self.ack("unique", self.lease("unique", "acked", deduplication_id="acked"))
        self.lease("unique", "leased", deduplication_id="leased")
        self.publish("unique", "ready", deduplication_id="ready")
        self.publish("unique", "delayed", deduplication_id="delayed", delay=days(20))

    def topics_and_transactions(self):
        for queue in ("eu", "all", "inbox"):
            self.create(f"shop/{queue}")
        for topic in ("shop/events", "unbound", "removed"):
            self.api("CreateTopic", name=topic)
        self.api("DeleteTopic", name="removed")
        bind, unbind = ("CreateBinding", "DeleteBinding") if self.version >= 3 else ("Bind", "Unbind")
        for binding in [
            {"queue": "shop/inbox", "pattern": "#"},
            {"queue": "shop/eu", "pattern": "eu.#", "attributes": {"type": "order"}},
            {"queue": "shop/eu", "pattern": "*.urgent"},
            {"queue": "shop/all"},
        ]:
            self.api(bind, topic="shop/events", binding=binding)
        self.api(unbind, topic="shop/events", binding={"queue": "shop/inbox", "pattern": "#"})
        routed = {
            "topic": "shop/events",
            "routing_key": "eu.de",
            "messages": [{"body": encode("routed"), "attributes": {"type": "order"}}],
        }
        self.api("Publish", **routed)

        # Through a topic, a queue stores messages with fields that the queue ignores.
        self.api("CreateTopic", name="mixed")
        for ordering in ("UNORDERED", "FIFO", "BY_KEY"):
            queue = f"mixed-{ordering.lower()}"
            self.create(queue, ordering=f"ORDERING_{ordering}")
            self.api(bind, topic="mixed", binding={"queue": queue})
        messages = [{"body": encode("routed"), "priority": it, "ordering_key": "k"} for it in (0, 5, 0)]
        self.api("Publish", topic="mixed", messages=messages)

        once = {"transaction_id": "once"}
        if self.version >= 13:
            once = {"producer_id": "transactor", "request_sequence": 1}
        acks = [{"queue": "shop/inbox", "receipts": [self.lease("shop/inbox", "acked")]}]
        direct = {"queue": "shop/inbox", "messages": [{"body": encode("from a transaction")}]}
        self.api("Transact", acks=acks, publishes=[routed, direct], **once)
        if self.version >= 3:
            number = {"request_sequence" if self.version >= 6 else "call": 1}
            messages = [{"body": encode("from a producer")}]
            self.api("Publish", queue="shop/inbox", messages=messages, producer_id="producer", **number)

    def streams(self, queue):
        self.create(queue)
        self.publish(queue, "leased by a stream")
        self.subscribe(queue)
        # After a restart, a session's lease would end by itself, at any moment of the recording.
        if self.version >= 3 and queue == "streamed":
            self.publish(queue, "leased by a session")
            self.subscribe(queue, session="session")
        self.publish(queue, "ready")

    def flow_control(self):
        self.create("held", delay=days(5), ordering="ORDERING_FIFO")
        self.publish("held", "held 1")
        self.publish("held", "held 2")
        self.create("held-keys", delay=days(5))
        self.publish("held-keys", "held", fairness_key="a")
        self.publish("held-keys", "delayed", delay=days(9))

        self.create("fair", max_in_flight_per_key=1)
        self.lease("fair", "leased", fairness_key="a")
        for number, key in enumerate("aaabbc"):
            self.publish("fair", f"ready {number}", fairness_key=key)
        self.publish("fair", "delayed", fairness_key="b", delay=days(20))

        breaker = {"failures": 2, "max_probe_interval": "3600s", "max_open": days(30)}
        self.create("outage", circuit_breaker=breaker)
        for receipt in [self.lease("outage", f"failed {number}") for number in (1, 2)]:
            self.nack("outage", receipt, delay=RETRY_DELAY, reason="down")
        self.publish("outage", "ready")
        assert "OPEN" in self.api.stats("outage")["circuit_state"]

    def schedules(self):
        self.create("ticks")
        message = {"body": encode("tick"), "attributes": {"a": "b"}, "priority": 3, "fairness_key": "cron"}
        if self.version >= 13:
            message |= {"id": "tick", "if_exists": REPLACE}
        # Half a year away, so that the schedules do not fire during a test.
        cron = f"0 3 1 {(datetime.now(UTC).month + 5) % 12 + 1} *"
        yearly = {
            "cron": cron,
            "time_zone": "Europe/Berlin",
            "queue": "ticks",
            "message": message,
            "missed": "MISSED_POLICY_SKIP",
            "missed_after": "90s",
        }
        self.api("CreateSchedule", name="yearly", spec=yearly)
        self.api("CreateSchedule", name="shop/defaults", spec={"cron": cron, "queue": "shop/jobs"})
        self.api("CreateSchedule", name="fired", spec={"cron": "* * * * * *", "queue": "ticks"})
        eventually("the schedule", lambda: self.api("GetSchedule", name="fired")["schedule"].get("fired"))
        self.api("UpdateSchedule", name="fired", spec={"paused": True}, update_mask="paused")
        if self.version >= 13:
            self.api("RunSchedule", name="yearly")
            self.ids["ticks"].add("tick")

    def sqs(self, address):
        def call(action, **fields):
            return call_sqs(address, self.secrets["sqs"], time.time(), action, **fields)

        url = call("CreateQueue", QueueName="standard", tags={"team": "aws"})["QueueUrl"]
        attributes = {"count": {"DataType": "Number", "StringValue": "7"}}
        call("SendMessage", QueueUrl=url, MessageBody="ready", MessageAttributes=attributes)
        call("CreateQueue", QueueName="orders.fifo", Attributes={"FifoQueue": "true"})

    def outcomes(self):
        queue = "outcomes"
        self.create(queue, outcome_retention=days(30))
        for id, result in [
            ("succeeded", "42"),
            ("large-result", "x" * 9000),
            ("dropped-result", "x" * 17_000),
        ]:
            receipt = self.lease(queue, id, id=id)
            self.ack(queue, receipt, results={receipt: encode(result)})
        self.nack(queue, self.lease(queue, "acked", id="second-attempt"), delay="0s", reason="first")
        self.ack(queue, self.take(queue))
        self.nack(queue, self.lease(queue, "dead", id="dead"), dead_letter=True, reason="declined")
        self.wait_for_count("outcomes.dead", 1)
        self.publish(queue, "cancelled", id="cancelled")
        self.api("CancelMessage", queue=queue, id="cancelled")
        self.publish(queue, "expired", id="expired", time_to_live="0.050s")
        self.api("GetMessage", queue=queue, id="expired", wait="60s")
        self.api("DeleteMessages", queue=queue, sequences=[self.publish(queue, "deleted", id="deleted")])
        self.create("moved")
        self.publish(queue, "moved", id="moved")
        self.api("RedriveMessages", queue=queue, target_queue="moved")
        self.ids["moved"].add("moved")
        self.nack(queue, self.lease(queue, "purged", id="purged-retry"), delay=RETRY_DELAY, reason="busy")
        self.publish(queue, "purged", id="purged")
        self.api("PurgeQueue", name=queue)
        self.ack(queue, self.lease(queue, "acked", id="reused"))
        self.publish(queue, "ready with a reused id", id="reused")
        self.publish(queue, "replaced", id="replaced")
        self.publish(queue, "ready as a replacement", id="replaced", if_exists=REPLACE)
        self.create("overflowing-jobs", max_messages=2, overflow="OVERFLOW_DROP_OLDEST")
        for id in ("dropped", "second", "third"):
            self.publish("overflowing-jobs", id, id=id)

    def unfinished_jobs(self):
        queue = "exports"
        self.create(queue)
        receipt = self.lease(queue, "leased", id="running")
        self.api(
            "Extend",
            queue=queue,
            receipts=[receipt],
            lease_duration="43200s",
            progress={receipt: encode("50")},
        )
        self.nack(queue, self.lease(queue, "retrying", id="retrying"), delay=RETRY_DELAY, reason="busy")
        self.lease(queue, "cancelled while running", id="cancelling")
        self.api("CancelMessage", queue=queue, id="cancelling")
        self.lease(queue, "replaced while running", id="replacing")
        self.publish(queue, "waiting as a replacement", id="replacing", if_exists=REPLACE)
        self.publish(queue, "delayed", id="scheduled", delay=days(20))
        self.publish(queue, "ready", id="ready")
        self.api.with_token(self.secrets["publisher"]["secret"]).publish("jobs", "ready", id="owned")
        self.ids["jobs"].add("owned")

    def backlog(self):
        """Adds more delivery states than the smallest `memory` holds. Each body is its sequence number."""

        def publish(queue, count, fields_of):
            for first in range(1, count, 250):
                numbers = range(first, first + 250)
                messages = [{"body": encode(str(number)), **fields_of(number)} for number in numbers]
                self.api("Publish", queue=queue, messages=messages)

        self.create("paged-retries")
        publish("paged-retries", 1500, lambda _: {})
        for _ in range(6):
            receipts = [delivery["receipt"] for delivery in self.api.receive("paged-retries", 250)]
            self.api("Nack", queue="paged-retries", receipts=receipts, delay=RETRY_DELAY, reason="busy")

        # To reach the last message, delivery must set aside the messages of the keys that are at their limit.
        self.create("paged-keys", max_in_flight_per_key=1)
        publish("paged-keys", 1500, lambda number: {"fairness_key": f"tenant-{number % 3}"})
        self.api.receive("paged-keys", 3)
        self.lease("paged-keys", "1501", fairness_key="last")

        # Due times are not in publish order.
        self.create("paged-delays")
        publish("paged-delays", 2500, lambda number: {"delay": days(20 + number // 125 % 4)})

        # The largest queues are paged out first. Deleting the small ones afterwards keeps the sample small.
        ballast = [f"ballast-{number}" for number in range(60)]
        for queue in ballast:
            self.create(queue)
            publish(queue, 250, lambda _: {"delay": days(20)})
        for queue in ballast:
            self.api("DeleteQueue", name=queue)

        # Both change a page that is already on disk.
        self.api("DeleteMessages", queue="paged-delays", sequences=[2])
        self.api("PromoteMessages", queue="paged-delays", sequences=[3])
