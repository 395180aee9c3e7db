"""Symfony Messenger, which speaks the Query protocol, with the documentation's `.env`."""

from pathlib import Path

from support import ProgramTest, linked_example


class Symfony(ProgramTest):
    def scenario(self, name):
        (self.directory / ".env").write_text(linked_example("symfony/example.env"))
        return self.execute("php", Path(__file__).with_name("scenarios.php"), name).splitlines()

    def test_the_transport_creates_its_queue_and_both_ack_and_reject_delete(self):
        self.assertEqual(self.scenario("standard"), ["1 waiting", "acknowledged", "rejected", "0 left"])

    def test_a_fifo_queue_keeps_the_order_and_drops_a_duplicate(self):
        self.assertEqual(self.scenario("fifo"), ["a", "b", "c"])
