"""Clusters, restarts, TLS, and clients that misbehave. These tests start their own servers."""

import json
import os
import resource
import selectors
import signal
import socket
import unittest
from concurrent.futures import ThreadPoolExecutor

from botocore.exceptions import ClientError
from case import Case, bodies, connect, short
from support import TIMEOUT, Cluster, eventually, metric
from test_keys import exchange, sign

POLLS = 10_000 if os.environ.get("BBQ_ACCEPTANCE") else 500


def raw_request(key, url, action, parameters):
    body = json.dumps(parameters).encode()
    headers = sign(key, url, body, {"X-Amz-Target": f"AmazonSQS.{action}"})
    headers |= {"Host": url.removeprefix("http://"), "Content-Length": len(body)}
    return (
        "".join(["POST / HTTP/1.1\r\n", *(f"{k}: {v}\r\n" for k, v in headers.items()), "\r\n"]).encode()
        + body
    )


def send_raw(node, request):
    connection = socket.create_connection(("127.0.0.1", node.sqs_port), TIMEOUT)
    connection.sendall(request)
    return connection


class Operations(Case):
    def start(self, count=1, settings=()):
        self.cluster = self.enterContext(Cluster(count, settings))
        self.key = self.cluster.key()
        self.sqs = connect(self.cluster.url, self.key)

    def until_consumers(self, url, count):
        eventually(
            f"{count} polls", lambda: self.cluster.json("queue", "show", short(url))["consumers"] == count
        )

    def poll(self, node, url):
        return raw_request(self.key, node.url, "ReceiveMessage", {"QueueUrl": url, "WaitTimeSeconds": 20})

    def test_every_node_serves_and_nothing_is_lost_with_the_leader(self):
        self.start(3)
        leader = self.cluster.leader()
        follower = next(node for node in self.cluster.nodes if node is not leader)
        self.sqs = connect(follower.url, self.cluster.key(), attempts=10)
        url = self.fifo(ContentBasedDeduplication="true")
        self.sqs.tag_queue(QueueUrl=url, Tags={"team": "mail"})

        standard = self.queue()
        self.send(standard)
        older, _ = self.receive_one(standard, VisibilityTimeout=0), self.receive_one(standard)
        self.delete(standard, older)
        self.assertEqual(self.counts(standard), (0, 0, 0), "a forwarded delete accepts an older handle too")

        with send_raw(follower, self.poll(follower, url)):
            self.until_consumers(url, 1)
        self.until_consumers(url, 0)

        sent = [str(number) for number in range(40)]
        with ThreadPoolExecutor() as pool:
            sends = pool.submit(lambda: [self.send(url, body, MessageGroupId="g") for body in sent])
            eventually("some sends", lambda: self.counts(url)[0] >= 5)
            leader.stop()
            sends.result()
        leader.start()
        self.sqs, received = connect(leader.url, self.key, attempts=10), []
        self.assertEqual(self.sqs.list_queue_tags(QueueUrl=url)["Tags"], {"team": "mail"})
        while len(received) < len(sent):
            messages = self.receive(url, WaitTimeSeconds=20)
            self.assertTrue(messages, received)
            received += bodies(messages)
            [self.delete(url, message) for message in messages]
        self.assertEqual((received, self.counts(url)), (sent, (0, 0, 0)))

    def test_a_node_without_a_leader_is_unavailable_even_for_a_key_that_it_does_not_know(self):
        self.start(3)

        def readiness():
            return exchange(f"{self.cluster.url}/readyz", {}, None, "GET")[0]

        eventually("the node to be ready", lambda: readiness() == 200)
        for node in self.cluster.nodes[1:]:
            node.stop()
        eventually("the node to be unready", lambda: readiness() == 503)
        unknown = connect(self.cluster.url, self.key | {"access_key_id": "BBQ" + "0" * 44})
        for client in [self.sqs, unknown]:
            with self.assertRaises(ClientError) as caught:
                client.list_queues()
            self.assertEqual(caught.exception.response["ResponseMetadata"]["HTTPStatusCode"], 503)

    def test_a_stop_ends_long_polls_without_an_error_and_a_restart_keeps_everything(self):
        self.start()
        node, url, idle = self.cluster.nodes[0], self.queue(DelaySeconds=7), self.queue()
        self.send(url, "old", DelaySeconds=0)
        with ThreadPoolExecutor() as pool:
            poll = pool.submit(self.receive, idle, WaitTimeSeconds=20)
            self.until_consumers(idle, 1)
            self.assertEqual(node.stop(signal.SIGTERM), 0)
            self.assertEqual(poll.result(), [])
        node.start()
        self.assertEqual((self.attributes(url)["DelaySeconds"], bodies(self.receive(url))), ("7", ["old"]))

    def test_an_exhausted_quota_throttles(self):
        self.start(settings=["quotas.namespaces.*={queues=1,messages=1}"])
        self.send(url := self.queue())
        self.assertIn("quota", self.fails("RequestThrottled", self.send, url))
        self.assertIn("quota", self.fails("RequestThrottled", self.queue))

    def test_a_move_task_whose_node_is_killed_fails_and_loses_nothing(self):
        self.start()
        node, dead = self.cluster.nodes[0], self.queue()
        url, source = self.queue(RedrivePolicy=self.redrive_policy(dead)), {"SourceArn": self.arn(dead)}
        self.cluster.cli("publish", short(dead), "x", "--count", "500")
        self.sqs.start_message_move_task(
            **source, DestinationArn=self.arn(url), MaxNumberOfMessagesPerSecond=1
        )
        eventually("progress", lambda: self.counts(url)[0])
        node.stop()
        node.start()
        # A task counts as failed after a minute without an update. Ageing its record avoids that wait.
        label = "sqs:MessageMoveTasks"
        [task] = json.loads(self.cluster.json("queue", "show", short(dead))["labels"][label])
        task["updated_at_ms"] -= 61_000
        self.cluster.cli("queue", "update", short(dead), "--label", f"{label}={json.dumps([task])}")
        self.assertEqual(self.sqs.list_message_move_tasks(**source)["Results"][0]["Status"], "FAILED")
        self.assertEqual(self.counts(url)[0] + self.counts(dead)[0], 500)

    def test_tls_is_the_default_beyond_loopback(self):
        self.start(settings=["sqs.listen=0.0.0.0:9324"])
        client = connect(
            "https://localhost:9324", self.key, verify=str(self.cluster.nodes[0].data / "ca.pem")
        )
        self.assertEqual(
            client.create_queue(QueueName="jobs")["QueueUrl"], "https://localhost:9324/000000000000/jobs"
        )
        self.assertRaisesRegex(Exception, "onnection|HTTP", self.sqs.list_queues)

    def test_plain_http_beyond_loopback_must_be_asked_for(self):
        self.start(settings=["sqs.listen=0.0.0.0:9324", "sqs.plaintext=true"])
        self.assertTrue(self.queue().startswith("http://"))

    def test_many_long_polls_disturb_nobody_and_end_with_their_connections(self):
        _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
        self.start(settings=["memory=8GiB"])
        node, idle, url = self.cluster.nodes[0], self.queue(), self.queue()
        request = self.poll(node, idle)
        polls = [self.enterContext(send_raw(node, request)) for _ in range(POLLS)]
        answers = self.enterContext(selectors.DefaultSelector())
        [answers.register(poll, selectors.EVENT_READ) for poll in polls]

        def all_are_waiting():
            # On a slow machine, the first polls end before the last have begun.
            for answered, _ in answers.select(0):
                if b" 200 OK" in (response := answered.fileobj.recv(4096)):
                    answered.fileobj.sendall(request)
                else:
                    self.assertIn(b"RequestThrottled", response)
                    answers.unregister(answered.fileobj)
            return self.cluster.json("queue", "show", short(idle))["consumers"] == len(answers.get_map())

        eventually(f"{POLLS} polls", all_are_waiting)
        # A token name gets nearly half of its listener's half of the open files.
        self.assertGreaterEqual(len(answers.get_map()), min(POLLS, files_max // 5))
        self.sqs = connect(node.url, self.cluster.key(name="neighbour"))
        self.send(url)
        self.delete(url, self.receive_one(url))
        [poll.close() for poll in polls]
        self.until_consumers(idle, 0)
        eventually("the connections to close", lambda: metric(node, 'bbq_connections{transport="sqs"') <= 2)
        self.send(idle)
        self.assertEqual(self.receive_one(idle)["Attributes"]["ApproximateReceiveCount"], "1")

    def test_stalled_uploads_with_a_stolen_key_id_block_neither_its_owner_nor_others_at_the_same_address(
        self,
    ):
        self.start(
            settings=["memory=256MiB", "limits.handshake_timeout_ms=600000", "limits.upload_idle_ms=600000"]
        )
        node, url = self.cluster.nodes[0], self.queue()
        thief = self.key | {"secret_access_key": "unknown"}
        for size in [4_100_000] + [500_000] * 19:
            request = raw_request(thief, node.url, "SendMessage", {"MessageBody": "a" * size})
            self.enterContext(send_raw(node, request[:2000]))
            eventually("the upload", lambda: metric(node, 'bbq_streams{transport="sqs"') >= 1)
        self.send(url, "a" * 1_000_000)
        self.assertEqual(len(self.receive_one(url)["Body"]), 1_000_000)
        neighbour = connect(node.url, self.cluster.key(name="neighbour"))
        neighbour.send_message(QueueUrl=url, MessageBody="a" * 1_000_000)

    def test_a_huge_length_is_refused_before_any_of_the_body_is_sent(self):
        self.start()
        node = self.cluster.nodes[0]
        request = raw_request(self.key, node.url, "ListQueues", {}).replace(
            b"Length: 2", b"Length: 99999999999"
        )
        with send_raw(node, request) as connection:
            self.assertIn(b" 413 ", connection.recv(4096))


def load_tests(_loader, tests, _pattern):
    """These tests do not depend on the protocol, so only the current boto3 runs them."""
    client = connect("http://127.0.0.1", {"access_key_id": "x", "secret_access_key": "x"})
    return tests if client.meta.service_model.protocol == "json" else unittest.TestSuite()
