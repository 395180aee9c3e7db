"""OpenTofu with the AWS provider, which reads back everything that it writes."""

import shutil
from pathlib import Path

from support import ProgramTest, linked_example


class OpenTofu(ProgramTest):
    settings = ["sqs.encrypted_disk=true"]

    def tofu(self, *arguments):
        return self.execute(self.work / "conda/bin/tofu", *arguments, "-no-color", timeout=600)

    def test_the_plan_after_an_apply_is_empty_and_destroy_removes_the_queues(self):
        (self.directory / "main.tf").write_text(linked_example("opentofu/example.tf"))
        shutil.copy(Path(__file__).with_name("queues.tf"), self.directory)
        self.tofu("init", f"-plugin-dir={self.work}/conda/plugins")

        self.assertIn("6 added", self.tofu("apply", "-auto-approve"))
        self.assertIn("steps.fifo", self.cluster.cli("queue", "list"))
        self.assertIn("No changes.", self.tofu("plan", "-detailed-exitcode"))
        self.assertIn("6 destroyed", self.tofu("destroy", "-auto-approve"))
        self.assertNotRegex(self.cluster.cli("queue", "list"), "orders|dead|steps")
