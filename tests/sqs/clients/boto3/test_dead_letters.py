"""Redrive policies and message move tasks."""

import json

from case import Case, bodies, short, text
from support import eventually

NOT_FOUND = "ResourceNotFoundException"


class RedrivePolicy(Case):
    def test_a_dead_letter_keeps_its_id_time_count_and_attributes(self):
        for create, ids in [
            (self.queue, {}),
            (self.fifo, {"MessageGroupId": "g", "MessageDeduplicationId": "d"}),
        ]:
            dead = create()
            url = create(RedrivePolicy=self.redrive_policy(dead, 2))
            sent = self.send(url, MessageAttributes={"k": text("1", "Number")}, **ids)
            first, _ = [self.receive_one(url, VisibilityTimeout=0) for _ in range(2)]
            letter = self.receive_one(dead)
            self.assertEqual((letter["MessageId"], self.counts(url)), (sent["MessageId"], (0, 0, 0)))
            self.assertEqual(letter["MessageAttributes"], first["MessageAttributes"])
            names = ["SentTimestamp", "ApproximateReceiveCount", "DeadLetterQueueSourceArn"]
            expected = [first["Attributes"]["SentTimestamp"], "3", self.arn(url)]
            self.assertEqual([letter["Attributes"][name] for name in names], expected)

    def test_a_policy_reads_back_and_an_empty_one_removes_it(self):
        dead = self.queue()
        policy = {
            "deadLetterTargetArn": f"arn:aws:sqs:eu-west-1:123456789012:{short(dead)}",
            "maxReceiveCount": 5,
        }
        url = self.queue(RedrivePolicy=json.dumps(policy | {"maxReceiveCount": "5"}))
        self.assertEqual(json.loads(self.attributes(url)["RedrivePolicy"]), policy)
        self.assertEqual(self.sqs.list_dead_letter_source_queues(QueueUrl=dead)["queueUrls"], [url])
        self.fails("AWS.SimpleQueueService.UnsupportedOperation", self.sqs.delete_queue, QueueUrl=dead)
        self.set(url, RedrivePolicy="")
        self.assertNotIn("RedrivePolicy", self.attributes(url))
        self.assertFalse(self.sqs.list_dead_letter_source_queues(QueueUrl=dead).get("queueUrls"))

    def test_bad_policies_are_refused(self):
        url, dead = self.queue(), self.queue()
        arn = self.arn(dead)
        policies = ["{", json.dumps({"maxReceiveCount": 1}), json.dumps({"deadLetterTargetArn": arn})]
        policies += [self.redrive_policy(dead, count) for count in [0, 1001, "many"]]
        policies += [self.redrive_policy(target) for target in [url, self.fifo()]]
        policies += [
            json.dumps({"deadLetterTargetArn": it, "maxReceiveCount": 1}) for it in [arn + "x", "arn"]
        ]
        for policy in policies:
            self.fails("InvalidParameterValue", self.set, url, RedrivePolicy=policy)

    def test_a_dead_letter_queue_chooses_its_sources(self):
        allowed, other = self.queue(), self.queue()
        by_queue = {"redrivePermission": "byQueue", "sourceQueueArns": [self.arn(allowed)]}
        dead = self.queue(RedriveAllowPolicy=json.dumps(by_queue))
        self.set(allowed, RedrivePolicy=self.redrive_policy(dead))
        self.fails("InvalidParameterValue", self.set, other, RedrivePolicy=self.redrive_policy(dead))
        self.set(dead, RedriveAllowPolicy='{"redrivePermission": "denyAll"}')
        self.fails("InvalidParameterValue", self.set, allowed, RedrivePolicy=self.redrive_policy(dead, 2))
        self.fails(
            "InvalidParameterValue", self.set, dead, RedriveAllowPolicy='{"redrivePermission": "byQueue"}'
        )


class MoveTasks(Case):
    def with_dead_letters(self, count):
        """A queue, and its dead-letter queue with `count` messages."""
        dead = self.queue()
        url = self.queue(RedrivePolicy=self.redrive_policy(dead))
        for start in range(0, count, 10):
            entries = [{"Id": str(n), "MessageBody": str(n)} for n in range(start, min(start + 10, count))]
            self.sqs.send_message_batch(QueueUrl=url, Entries=entries)
            self.receive(url, VisibilityTimeout=0)
        self.until_counts(dead, count, 0, 0)
        return url, dead

    def start(self, dead, **parameters):
        return self.sqs.start_message_move_task(SourceArn=self.arn(dead), **parameters)["TaskHandle"]

    def tasks(self, dead, **parameters):
        return self.sqs.list_message_move_tasks(SourceArn=self.arn(dead), **parameters).get("Results", [])

    def until_ended(self, dead):
        ended = lambda: [it for it in self.tasks(dead) if it["Status"] not in ["RUNNING", "CANCELLING"]]
        return eventually("the task to end", ended)[0]

    def test_messages_return_to_their_queue_or_go_to_another(self):
        url, dead = self.with_dead_letters(3)
        self.assertEqual(self.tasks(dead), [])
        self.start(dead)
        task = self.until_ended(dead)
        del task["StartedTimestamp"]
        counts = {"ApproximateNumberOfMessagesMoved": 3, "ApproximateNumberOfMessagesToMove": 3}
        self.assertEqual(task, {"Status": "COMPLETED", "SourceArn": self.arn(dead), **counts})
        self.assertEqual(bodies(self.receive(url, VisibilityTimeout=0)), ["0", "1", "2"])
        self.until_counts(dead, 3, 0, 0)
        other = self.queue()
        self.start(dead, DestinationArn=self.arn(other))
        self.assertEqual(self.until_ended(dead)["DestinationArn"], self.arn(other))
        self.assertEqual([self.counts(it)[0] for it in [url, dead, other]], [0, 0, 3])
        self.assertEqual([len(self.tasks(dead)), len(self.tasks(dead, MaxResults=10))], [1, 2])

    def test_a_redriven_message_is_a_new_one_each_time(self):
        for create, ids in [
            (self.queue, {}),
            (self.fifo, {"MessageGroupId": "g", "MessageDeduplicationId": "d"}),
        ]:
            dead = create()
            url = create(RedrivePolicy=self.redrive_policy(dead))
            self.send(url, **ids)
            lives = []
            for _ in range(3):
                message = self.receive_one(url, VisibilityTimeout=0)
                letter = self.receive_one(dead, VisibilityTimeout=0)
                [life] = {
                    (it["MessageId"], int(it["Attributes"]["SentTimestamp"])) for it in (message, letter)
                }
                self.assertNotIn("MessageAttributes", message)
                lives.append(life)
                self.until_counts(dead, 1, 0, 0)
                self.start(dead)
                eventually("the task to end", lambda dead=dead: self.tasks(dead)[0]["Status"] == "COMPLETED")
            self.assertEqual(len({id for id, _ in lives}), 3)
            self.assertTrue(lives[0][1] < lives[1][1] < lives[2][1], lives)

    def test_a_slow_task_excludes_others_until_it_is_cancelled(self):
        url, dead = self.with_dead_letters(200)
        handle = self.start(dead, MaxNumberOfMessagesPerSecond=1)
        self.fails("InvalidParameterValue", self.start, dead)
        eventually("progress", lambda: self.tasks(dead)[0]["ApproximateNumberOfMessagesMoved"])
        self.assertEqual(self.tasks(dead)[0]["TaskHandle"], handle)
        self.sqs.cancel_message_move_task(TaskHandle=handle)
        task = self.until_ended(dead)
        moved = task["ApproximateNumberOfMessagesMoved"]
        self.assertEqual(
            (task["Status"], self.counts(url)[0], self.counts(dead)[0]), ("CANCELLED", moved, 200 - moved)
        )
        self.fails("InvalidParameterValue", self.sqs.cancel_message_move_task, TaskHandle=handle)

    def test_a_message_without_a_source_stays_and_fails_the_task(self):
        url, dead = self.with_dead_letters(1)
        self.send(dead, "direct")
        self.start(dead)
        self.assertEqual(self.until_ended(dead)["FailureReason"], "CouldNotDetermineMessageSource")
        self.assertEqual([bodies(self.receive(it)) for it in [url, dead]], [["0"], ["direct"]])

    def test_a_task_without_messages_moves_no_later_ones(self):
        _, dead = self.with_dead_letters(0)
        self.start(dead)
        self.assertEqual(self.until_ended(dead)["Status"], "COMPLETED")

    def test_bad_tasks_are_refused(self):
        url, dead = self.with_dead_letters(0)
        self.fails("InvalidParameterValue", self.start, url)
        self.fails("InvalidParameterValue", self.start, dead, MaxNumberOfMessagesPerSecond=501)
        self.fails("InvalidParameterValue", self.start, dead, DestinationArn=self.arn(self.fifo()))
        self.fails(NOT_FOUND, self.start, dead, DestinationArn=self.arn(url) + "x")
        self.fails(NOT_FOUND, self.sqs.list_message_move_tasks, SourceArn=self.arn(url) + "x")
        self.fails("InvalidParameterValue", self.sqs.cancel_message_move_task, TaskHandle="garbage")
