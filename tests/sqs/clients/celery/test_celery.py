"""Celery, with the documentation's `tasks.py` and the further tasks of jobs.py."""

import re
import shutil
import signal
from pathlib import Path

import boto3
from proxy import round_robin
from launcher import READY_BANNER
from pages import Shell
from support import BINARY, ROOT, TIMEOUT, ProgramTest, doc_block, eventually


class CeleryTest(ProgramTest):
    def setUp(self):
        super().setUp()
        (self.directory / "tasks.py").write_text(doc_block("celery"))
        shutil.copy(Path(__file__).with_name("jobs.py"), self.directory)

    def worker(self, *options, app="jobs"):
        return self.start("celery", "-A", app, "worker", "--concurrency=1", *options)

    def call(self, expression):
        self.execute("python", "-c", f"import jobs; jobs.{expression}")

    def numbers(self, file="done"):
        path = self.directory / file
        return [int(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def worker_that_hangs_in(self, number, workers):
        [group] = eventually(f"task {number} to start", lambda: self.numbers(f"hanging-{number}"))
        return next(worker for worker in workers if worker.pid == group)

    def wait_until_empty(self, queue="celery"):
        sqs = boto3.client(
            "sqs",
            "us-east-1",
            endpoint_url=self.cluster.url,
            aws_access_key_id=self.environment["AWS_ACCESS_KEY_ID"],
            aws_secret_access_key=self.environment["AWS_SECRET_ACCESS_KEY"],
        )
        self.addCleanup(sqs.close)
        names = [f"ApproximateNumberOfMessages{state}" for state in ("", "NotVisible", "Delayed")]
        request = {"QueueUrl": sqs.get_queue_url(QueueName=queue)["QueueUrl"], "AttributeNames": names}
        empty = dict.fromkeys(names, "0")
        eventually("an empty queue", lambda: sqs.get_queue_attributes(**request)["Attributes"] == empty)


class QuickStart(CeleryTest):
    def test_the_five_commands_run_a_task(self):
        # The commands bring their own server and key.
        self.cluster.nodes[0].stop()
        self.environment = {k: v for k, v in self.environment.items() if "ACCESS_KEY" not in k}
        (self.directory / "bin").mkdir()
        (self.directory / "bin/bbq").symlink_to(BINARY)
        self.environment["PATH"] = f"{self.directory}/bin:{self.environment['PATH']}"

        shell = Shell(self.directory, self.environment)
        serve, export, install, work, call = doc_block("quick-start").splitlines()
        self.start("sh", "-c", serve).wait_for_output(READY_BANNER)
        # `prepare` has installed the packages, so pip only confirms that they are the ones the command needs.
        shell.run(f"{export}\n{install} --no-index\nenv | grep ^AWS_ >variables")
        worker = self.start("sh", "-c", f"export $(cat variables); {work}")
        shell.run(f"export $(cat variables); {call}")
        worker.wait_for_output("2 + 3 = 5")


class OneNode(CeleryTest):
    def test_the_documented_boto3_program_gets_its_message(self):
        self.assertEqual(self.execute("python", "-c", doc_block("boto3")), "hello\n")
        self.wait_until_empty("orders")

    def test_the_documented_task_runs_and_is_deleted(self):
        worker = self.worker(app="tasks")
        self.execute("celery", "-A", "tasks", "call", "tasks.add", "--args=[2, 3]")
        worker.wait_for_output("2 + 3 = 5")
        self.wait_until_empty()

    def test_a_worker_survives_restarts_of_the_server(self):
        self.environment["TEST_VISIBILITY"] = "5"
        self.worker()
        for number, how in enumerate([signal.SIGKILL, signal.SIGTERM, None]):
            self.call(f"send([{number}])")
            eventually(f"task {number}", lambda: number in self.numbers())
            if how:
                eventually("a poll", lambda: self.cluster.json("queue", "show", "celery")["consumers"])
                self.cluster.nodes[0].stop(how)
                self.cluster.nodes[0].start()

    def test_tasks_of_a_fifo_queue_run_in_order(self):
        self.call("send(range(30), queue='steps.fifo', MessageGroupId='one')")
        self.worker("--queues=steps.fifo")
        self.wait_until_empty("steps.fifo")
        self.assertEqual(self.numbers(), list(range(30)))

    def test_a_task_is_retried_until_it_succeeds(self):
        self.worker()
        self.call("succeed_at_third_attempt.delay()")
        eventually("the third attempt", lambda: 2 in self.numbers())
        self.wait_until_empty()
        self.assertEqual(self.numbers(), [0, 1, 2])

    def test_the_task_of_a_killed_worker_runs_on_another(self):
        self.environment["TEST_VISIBILITY"] = "5"
        self.call("send([7], hanging=7)")
        self.worker_that_hangs_in(7, [self.worker()]).stop()
        self.assertEqual(self.numbers(), [])
        self.worker()
        self.wait_until_empty()
        self.assertIn(7, self.numbers())


class Tls(CeleryTest):
    settings = ["sqs.listen=0.0.0.0:9324"]

    def test_the_documented_line_makes_a_worker_trust_the_authority(self):
        line = re.search(r"`(import os, botocore.*?)`", (ROOT / "docs/guides/sqs.md").read_text()).group(1)
        with (self.directory / "tasks.py").open("a") as tasks:
            tasks.write(f'app.conf.broker_transport_options["is_secure"] = True\n{line}\n')
        self.environment["AWS_CA_BUNDLE"] = str(self.cluster.nodes[0].data / "ca.pem")
        worker = self.worker(app="tasks")
        self.execute("celery", "-A", "tasks", "call", "tasks.add", "--args=[2, 3]")
        worker.wait_for_output("2 + 3 = 5")


class ThreeNodes(CeleryTest):
    node_count = 3

    def test_no_task_is_lost_when_workers_and_the_leader_are_killed(self):
        port = self.enterContext(round_robin([node.sqs_port for node in self.cluster.nodes]))
        self.environment |= {"TEST_BROKER": f"sqs://127.0.0.1:{port}", "TEST_VISIBILITY": "10"}
        options = ["--concurrency=2", "--prefetch-multiplier=10"]
        workers = [self.worker(*options) for _ in range(2)]

        # In each round a worker dies in the middle of a task. In every other round the leader dies with it,
        # and stays down until the round's tasks are sent.
        for turn, first in enumerate(range(0, 2000, 500)):
            code = f"import jobs; jobs.send(range({first}, {first + 500}), hanging={first + 100})"
            sender = self.start("python", "-c", code)
            self.worker_that_hangs_in(first + 100, workers).stop()
            workers.append(self.worker(*options))
            if leader := turn % 2 and self.cluster.leader():
                leader.stop()
            self.assertEqual(sender.wait(TIMEOUT), 0, sender.output())
            if leader:
                leader.start()

        self.wait_until_empty()
        done = self.numbers()
        print(f"\n2000 tasks: {2000 - len(set(done))} lost, {len(done) - len(set(done))} duplicates")
        self.assertEqual(set(done), set(range(2000)))
