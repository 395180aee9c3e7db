"""sqs-consumer, on version 3 of the AWS SDK for JavaScript."""

import shutil
from pathlib import Path

from support import ProgramTest, linked_example


class SqsConsumer(ProgramTest):
    def setUp(self):
        super().setUp()
        (self.directory / "node_modules").symlink_to(self.work / "node_modules")
        shutil.copy(Path(__file__).with_name("scenarios.mjs"), self.directory)

    def test_the_documented_consumer_handles_and_deletes_a_message(self):
        (self.directory / "example.mjs").write_text(linked_example("sqs-consumer/example.mjs"))
        self.execute("node", "scenarios.mjs", "send")
        self.start("node", "example.mjs").wait_for_output("hello\n")
        self.execute("node", "scenarios.mjs", "drained")

    def test_heartbeats_hide_a_message_beyond_its_timeout(self):
        self.execute("node", "scenarios.mjs", "heartbeats")

    def test_a_message_whose_handler_fails_becomes_a_dead_letter(self):
        self.execute("node", "scenarios.mjs", "deadLetter")
