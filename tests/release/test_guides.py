"""Runs the blocks of the tutorial and of the outbox guide, as they are printed, and the outbox's relay in Go."""

import json
import signal

import pytest
from conftest import blocks, build_go
from guide_programs import PROGRAMS
from launcher import eventually

TABLE, INSERT, STORE_PY, STORE_GO, RELAY_PY = blocks("guides/outbox.md")
RELAY_GO = (PROGRAMS / "outbox/main.go").read_text()


def test_the_tutorial_ends_with_a_deployed_worker(shell):
    program, run, retry, deploy = blocks("tutorial.md")
    shell.serve()
    (shell.directory / "mails.py").write_text(program)
    worker = shell.start(run.replace("bbq-worker", "exec bbq-worker"), until="sent to ada@example.org")
    eventually(
        "a dead letter",
        lambda: any(it["name"] == "mails.dead" and it["ready"] for it in shell.json("bbq queue list")),
    )
    assert worker.stop(signal.SIGTERM) == 0
    assert "not an address" in shell.run(retry)
    assert [json.loads(job["body"])["args"] for job in shell.json("bbq peek mails")] == [["nobody"]]
    shell.start(deploy.replace("localhost:6789", shell.address), until="sent to grace@example.org")


@pytest.fixture
def insert(shell, postgres):
    """Sets up the outbox guide's table and relay.py. Returns its INSERT statement."""
    shell.serve()
    postgres(TABLE)
    (shell.directory / "relay.py").write_text(RELAY_PY)
    return INSERT


ORDER_GO = """
package main

import (
	"context"

	bbq "bbq.internal/client"
	"github.com/jackc/pgx/v5"
)

type Welcome struct {
	UserID int `json:"user_id"`
}

var welcome = bbq.NewKind[Welcome]("welcome")

func main() {
	ctx := context.Background()
	tx, err := pgx.Connect(ctx, "")
	if err != nil {
		panic(err)
	}
	GUIDE
	if err != nil {
		panic(err)
	}
}
"""


@pytest.fixture(scope="module")
def go_binaries(tmp_path_factory):
    programs = {"relay": RELAY_GO, "order": ORDER_GO.replace("GUIDE", STORE_GO)}
    return build_go(tmp_path_factory.mktemp("go"), programs, ["github.com/jackc/pgx/v5@v5.13.0"])


@pytest.fixture(params=["python", "go"])
def relay(request, go_binaries):
    """The command of a relay."""
    return "exec python relay.py" if request.param == "python" else f"exec '{go_binaries['relay']}'"


def run_relay_until_it_dies(shell, dying):
    patch = f"publish = Client.publish_all; Client.publish_all = lambda *arguments: {dying}"
    shell.run(f"python -c 'import os; from bbq_client import Client; {patch}; import relay' || [ $? = 9 ]")


AFTER_ITS_PUBLISH = "(publish(*arguments), os._exit(9))"


def test_the_outbox_publishes_each_commit_once_wherever_its_relay_dies(shell, postgres, insert, relay):
    shell.run("bbq queue create orders --deduplication-window 5m --max-messages 100")
    postgres(f"BEGIN; {insert} ROLLBACK; BEGIN; {insert} COMMIT;")
    postgres("INSERT INTO outbox (body) SELECT generate_series(1, 500);")
    for published, dying in [(0, "os._exit(9)"), (100, AFTER_ITS_PUBLISH)]:
        run_relay_until_it_dies(shell, dying)
        assert shell.json("bbq queue show orders")[0]["ready"] == published
    relay_with_narrow_token = f"BBQ_TOKEN=$(bbq token create relay --grant publish:orders) {relay}"
    for _ in range(2):
        shell.start(relay_with_narrow_token, until="waiting:")
    shell.run("bbq queue update orders --max-messages 1000")
    eventually("an empty outbox", lambda: postgres("SELECT count(*) FROM outbox") == "0")
    bodies = [job["body"] for job in shell.json("bbq peek orders --count 1000")]
    assert sorted(bodies) == sorted(['{"order": 7}', *map(str, range(1, 501))])


def test_the_outbox_carries_a_task(shell, postgres, insert, relay):
    shell.run("bbq queue create orders --deduplication-window 5m")
    (shell.directory / "mails.py").write_text(blocks("guides/tasks.md")[0])
    prelude = "import psycopg; from mails import welcome; database = psycopg.connect(autocommit=True)\n"
    (shell.directory / "order.py").write_text(prelude + STORE_PY)
    shell.run("python order.py")
    id = postgres("SELECT id FROM outbox")
    shell.start(relay)
    shell.start("exec bbq-worker mails --queue orders", until=f"task=welcome id={id}")
    assert "welcomed user 7" in shell.run(f"bbq message show orders {id} --wait")


def test_the_outbox_carries_a_kind_from_go_to_a_python_task(shell, postgres, insert, go_binaries):
    shell.run("bbq queue create orders --deduplication-window 5m")
    module = (
        "from bbq_client import Tasks\ntasks = Tasks('shop')\n@tasks.task\ndef welcome(user): return user\n"
    )
    (shell.directory / "mails.py").write_text(module)
    shell.run(f"'{go_binaries['order']}'")
    id = postgres("SELECT id FROM outbox")
    shell.start(f"exec '{go_binaries['relay']}'")
    shell.start("exec bbq-worker mails --queue orders", until=f"task=welcome id={id}")
    assert "user_id" in shell.run(f"bbq message show orders {id} --wait")


def test_published_rows_leave_the_outbox_although_the_queue_is_full(shell, postgres, insert, relay):
    """Otherwise they would outlast their deduplication IDs, and be published again."""
    shell.run("bbq queue create orders --deduplication-window 5m --max-messages 60")
    postgres("INSERT INTO outbox (body) SELECT generate_series(1, 60);")
    run_relay_until_it_dies(shell, AFTER_ITS_PUBLISH)
    postgres("INSERT INTO outbox (body) SELECT generate_series(61, 110);")
    shell.start(relay, until="waiting:")
    eventually(
        "the published rows to leave",
        lambda: postgres("SELECT min(body::int), count(*) FROM outbox") == "61|50",
    )


def test_neither_a_batch_nor_a_row_that_can_never_fit_blocks_the_outbox(shell, postgres, insert, relay):
    shell.run("bbq queue create orders --deduplication-window 5m --max-bytes 50000")
    postgres("INSERT INTO outbox (body) VALUES (repeat('x', 60000));")
    postgres("INSERT INTO outbox (body) SELECT repeat('x', 20000) FROM generate_series(1, 5);")
    shell.start(relay, until="waiting:")
    shell.run("bbq subscribe orders --count 5")
    eventually(
        "only the oversized row to remain", lambda: postgres("SELECT length(body) FROM outbox") == "60000"
    )
