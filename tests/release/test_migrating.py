"""Behaviour that docs/guides/migrating.md warns of, because other queues differ."""

from launcher import eventually


def test_drop_oldest_makes_no_dead_letters(shell):
    shell.serve()
    shell.run("bbq queue create dead")
    shell.run("bbq queue create jobs --dead-letter-queue dead --max-messages 1 --overflow drop-oldest")
    shell.run("bbq publish jobs dropped; bbq publish jobs rejected")
    # A later dead letter shows that the server has had its chance to move an earlier one.
    (job,) = shell.json("bbq receive jobs")
    shell.run(f"bbq nack jobs {job['receipt']} --dead-letter")
    assert [letter["body"] for letter in eventually("a dead letter", lambda: shell.json("bbq peek dead"))] == ["rejected"]
