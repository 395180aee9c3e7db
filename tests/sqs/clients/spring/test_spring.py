"""Spring Cloud AWS, with the documentation's properties. One test, because the JVM is slow to start."""

import re

from support import ProgramTest, linked_example


class Spring(ProgramTest):
    def test_listeners_create_their_queues_get_binary_headers_and_keep_the_order_after_a_failure(self):
        (self.directory / "application.properties").write_text(linked_example("spring/example.properties"))
        classes = f"{self.work}/target/classes:{self.work}/target/dependency/*"
        application = self.start("java", "-XX:TieredStopAtLevel=1", "-cp", classes, "example.Application")

        application.wait_for_output("order hello 00ff0d0a80 7\n")
        application.wait_for_output("step e\n")
        steps = re.findall(r"^step (.*)", application.output(), re.MULTILINE)
        self.assertEqual(steps, ["a", "b", "c failed", "c", "d", "e"])
