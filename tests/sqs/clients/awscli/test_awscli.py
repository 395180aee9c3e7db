"""The AWS command line."""

import json

from pages import Shell
from support import ProgramTest, linked_example


class AwsCli(ProgramTest):
    def sqs(self, *arguments, status=0):
        command = ["aws", "--endpoint-url", self.cluster.url, "--region", "us-east-1", "sqs", *arguments]
        output = self.execute(*command, status=status)
        return output if status else json.loads(output or "{}")

    def test_the_documented_commands_send_and_receive(self):
        self.assertIn(
            '"Body": "hello"',
            Shell(self.directory, self.environment).run(linked_example("awscli/example.sh")),
        )

    def test_a_queue_is_created_changed_tagged_and_deleted(self):
        url = self.sqs("create-queue", "--queue-name", "orders", "--tags", "team=shop")["QueueUrl"]
        self.assertEqual(url, f"{self.cluster.url}/000000000000/orders")
        queue = f"--queue-url={url}"
        self.assertEqual(self.sqs("list-queues"), {"QueueUrls": [url]})

        self.sqs("set-queue-attributes", queue, "--attributes", "VisibilityTimeout=77")
        attributes = self.sqs("get-queue-attributes", queue, "--attribute-names", "All")["Attributes"]
        self.assertEqual(attributes["VisibilityTimeout"], "77")
        self.sqs("tag-queue", queue, "--tags", "stage=test")
        self.assertEqual(self.sqs("list-queue-tags", queue), {"Tags": {"team": "shop", "stage": "test"}})

        self.sqs("delete-queue", queue)
        error = self.sqs("get-queue-url", "--queue-name", "orders", status=255)
        self.assertIn("AWS.SimpleQueueService.NonExistentQueue", error)

    def test_a_message_is_returned_and_deleted_and_the_rest_is_purged(self):
        url = self.sqs("create-queue", "--queue-name", "a.fifo", "--attributes", "FifoQueue=true")["QueueUrl"]
        queue = f"--queue-url={url}"
        entries = [f"Id={n},MessageBody={n},MessageGroupId=g,MessageDeduplicationId={n}" for n in "abc"]
        self.assertEqual(len(self.sqs("send-message-batch", queue, "--entries", *entries)["Successful"]), 3)

        def receive(body, count):
            options = ["--wait-time-seconds=20", "--visibility-timeout=600", "--attribute-names=All"]
            [message] = self.sqs("receive-message", queue, *options)["Messages"]
            self.assertEqual(message["Body"], body)
            self.assertEqual(message["Attributes"]["ApproximateReceiveCount"], count)
            return f"--receipt-handle={message['ReceiptHandle']}"

        self.sqs("change-message-visibility", queue, receive("a", "1"), "--visibility-timeout=0")
        self.sqs("delete-message", queue, receive("a", "2"))
        receive("b", "1")

        self.sqs("purge-queue", queue)
        counts = ["ApproximateNumberOfMessages", "ApproximateNumberOfMessagesNotVisible"]
        attributes = self.sqs("get-queue-attributes", queue, "--attribute-names", *counts)["Attributes"]
        self.assertEqual(attributes, dict.fromkeys(counts, "0"))

    def test_a_wrong_secret_is_refused(self):
        self.environment["AWS_SECRET_ACCESS_KEY"] = "wrong"
        self.assertIn("SignatureDoesNotMatch", self.sqs("list-queues", status=255))
