"""Runs our side of the tables in docs/guides/migrating.md, and checks behaviour that it warns of."""

import re

from conftest import ROOT, build_go
from launcher import eventually


def column(heading):
    """The code in the last column of the table that has this heading."""
    table = (ROOT / "docs/guides/migrating.md").read_text().split(f"| {heading} |\n")[1].split("\n\n")[0]
    return re.findall(r"`([^`]+)` \|$", table, re.MULTILINE)


def test_the_calls_beside_celerys_work_as_printed(shell):
    set_up, declare, *calls, worker, inline = column("BBQ in Python")
    module = ["from bbq_client.tasks import Tasks", set_up, declare, "def welcome(user_id): return user_id"]
    imports = ["from bbq_client.testing import run_inline", "from mails import tasks, welcome"]
    (shell.directory / "mails.py").write_text("\n".join(module))
    (shell.directory / "calls.py").write_text(
        "\n".join([*imports, *calls, inline, "print(job.status().state)"])
    )
    shell.serve()
    shell.start(f"exec {worker}")
    assert shell.run("exec python calls.py") == "cancelled\n"


def test_the_calls_beside_bullmqs_work_as_printed(shell):
    start = ['import { Tasks } from "bbq-client"', "const send = async (userId) => userId"]
    end = ["console.log((await job.status()).state)", "await tasks.close()", "await worker"]
    (shell.directory / "calls.mjs").write_text(";\n".join([*start, *column("BBQ in TypeScript"), *end]))
    (shell.directory / "node_modules").symlink_to(ROOT / "target/demo/node_modules")
    shell.serve()
    assert shell.run("exec node calls.mjs") == "cancelled\n"


GO_PROGRAM = """
package main

import (
	"context"
	"time"

	bbq "bbq.internal/client"
)

type Welcome struct{ UserID int }

func send(context.Context, *bbq.Delivery, Welcome) error { return nil }

func check[T any](_ T, err error) {
	if err != nil {
		panic(err)
	}
}

func main() {
	ctx := context.Background()
	client, err := bbq.Connect(ctx)
	check(client, err)
	defer client.Close()
	var router bbq.Router
	stopped := make(chan error, 1)
	CALLS
	// The worker ensures the schedule in the background.
	for schedules := []bbq.Schedule{}; len(schedules) == 0; {
		schedules, err = client.ListSchedules(ctx, "shop")
		check(schedules, err)
	}
}
"""


def test_the_calls_beside_rivers_and_asynqs_work_as_printed(shell):
    declare, handle, cron, work, *calls = column("BBQ in Go")
    lines = [declare, handle, cron, work, *(f"check({call})" for call in calls)]
    (directory := shell.directory / "go").mkdir()
    binaries = build_go(directory, {"calls": GO_PROGRAM.replace("CALLS", "\n".join(lines))})
    shell.serve()
    shell.run(f"exec '{binaries['calls']}'")
    assert shell.json("bbq message show shop welcome-7")[0]["state"] == "cancelled"
    assert "@every 90m" in shell.run("bbq schedule list")


def test_drop_oldest_makes_no_dead_letters(shell):
    shell.serve()
    shell.run("bbq queue create dead")
    shell.run("bbq queue create jobs --dead-letter-queue dead --max-messages 1 --overflow drop-oldest")
    shell.run("bbq publish jobs dropped; bbq publish jobs rejected")
    # A later dead letter shows that the server has had its chance to move an earlier one.
    (job,) = shell.json("bbq receive jobs")
    shell.run(f"bbq nack jobs {job['receipt']} --dead-letter")
    assert [
        letter["body"] for letter in eventually("a dead letter", lambda: shell.json("bbq peek dead"))
    ] == ["rejected"]
