"""A release of the AWS SDK for JavaScript that speaks the Query protocol."""

import shutil
from pathlib import Path

from support import ProgramTest, linked_example


class AwsSdkV2(ProgramTest):
    def setUp(self):
        super().setUp()
        (self.directory / "node_modules").symlink_to(self.work / "node_modules")
        shutil.copy(Path(__file__).with_name("scenarios.mjs"), self.directory)

    def test_the_documented_program_gets_its_message(self):
        (self.directory / "example.mjs").write_text(linked_example("aws-sdk-v2/example.mjs"))
        self.assertIn("hello", self.execute("node", "example.mjs").splitlines())

    def test_carriage_returns_and_markup_survive_xml(self):
        self.execute("node", "scenarios.mjs", "text")

    def test_binary_attributes_come_back_with_their_checksum(self):
        self.execute("node", "scenarios.mjs", "binary")

    def test_batches_report_each_entry(self):
        self.execute("node", "scenarios.mjs", "batches")

    def test_errors_have_amazons_codes(self):
        self.execute("node", "scenarios.mjs", "errors")
