"""The base of the tests that follow Amazon's API reference. All of them share one server."""

import atexit
import functools
import itertools
import json
import unittest

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError

from support import Cluster, eventually

NO_QUEUE = "AWS.SimpleQueueService.NonExistentQueue"
_numbers = itertools.count()


@functools.cache
def shared():
    """The server, and a key for it. Its ports are not those of the clusters that other tests start."""
    cluster = Cluster(first_index=5)
    atexit.register(cluster.close)
    return cluster, cluster.key()


def connect(url, key, attempts=1, **options):
    """A client that leaves all checks to the server, and by default does not retry."""
    config = Config(parameter_validation=False, retries={"total_max_attempts": attempts}, read_timeout=120)
    options = {"region_name": "us-east-1", **options}
    secret = key["secret_access_key"]
    return boto3.client(
        "sqs",
        endpoint_url=url,
        aws_access_key_id=key["access_key_id"],
        aws_secret_access_key=secret,
        config=config,
        **options,
    )


def text(value, data_type="String"):
    return {"DataType": data_type, "StringValue": value}


def bodies(messages):
    return [message["Body"] for message in messages]


def short(url):
    return url.rsplit("/", 1)[1]


class Case(unittest.TestCase):
    maxDiff = None

    @classmethod
    def setUpClass(cls):
        cls.cluster, cls.key = shared()
        cls.sqs = connect(cls.cluster.url, cls.key)
        cls.speaks_query = cls.sqs.meta.service_model.protocol == "query"

    def name(self):
        return f"q{next(_numbers):04}"

    def queue(self, **attributes):
        return self.create(self.name(), attributes)

    def fifo(self, **attributes):
        return self.create(self.name() + ".fifo", {"FifoQueue": "true", **attributes})

    def create(self, name, attributes):
        attributes = {key: str(value) for key, value in attributes.items()}
        return self.sqs.create_queue(QueueName=name, Attributes=attributes)["QueueUrl"]

    def attributes(self, url):
        return self.sqs.get_queue_attributes(QueueUrl=url, AttributeNames=["All"])["Attributes"]

    def set(self, url, **attributes):
        self.sqs.set_queue_attributes(QueueUrl=url, Attributes={k: str(v) for k, v in attributes.items()})

    def arn(self, url):
        return self.attributes(url)["QueueArn"]

    def redrive_policy(self, target, count=1):
        return json.dumps({"deadLetterTargetArn": self.arn(target), "maxReceiveCount": count})

    def counts(self, url):
        """The numbers of visible, in-flight and delayed messages."""
        attributes = self.attributes(url)
        return tuple(
            int(attributes["ApproximateNumberOfMessages" + it]) for it in ["", "NotVisible", "Delayed"]
        )

    def until_counts(self, url, *counts):
        eventually(f"the counts {counts}", lambda: self.counts(url) == counts)

    def send(self, url, body="body", **parameters):
        return self.sqs.send_message(QueueUrl=url, MessageBody=body, **parameters)

    def send_to_group(self, url, group, *texts):
        for body in texts:
            self.send(url, body, MessageGroupId=group, MessageDeduplicationId=body)

    def receive(self, url, **parameters):
        """Receives up to ten messages with all attributes, and hides them for longer than any test."""
        defaults = {"MaxNumberOfMessages": 10, "VisibilityTimeout": 3600}
        defaults |= {"AttributeNames": ["All"], "MessageAttributeNames": ["All"]}
        given = {key: value for key, value in (defaults | parameters).items() if value is not None}
        return self.sqs.receive_message(QueueUrl=url, **given).get("Messages", [])

    def receive_one(self, url, **parameters):
        [message] = self.receive(url, **{"MaxNumberOfMessages": 1, "WaitTimeSeconds": 20, **parameters})
        return message

    def delete(self, url, message):
        self.sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])

    def change(self, url, message, timeout):
        handle = message["ReceiptHandle"]
        self.sqs.change_message_visibility(QueueUrl=url, ReceiptHandle=handle, VisibilityTimeout=timeout)

    def fails(self, code, call, *arguments, **parameters):
        """Asserts that the call fails with `code`, and returns the error's text."""
        with self.assertRaises(ClientError, msg=f"{code} for {str(parameters)[:200]}") as caught:
            call(*arguments, **parameters)
        error = caught.exception.response["Error"]
        self.assertEqual(error["Code"], code, error)
        return error["Message"]
