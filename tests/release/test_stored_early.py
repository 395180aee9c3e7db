"""`bbq restore` converts the backups of the early formats, with all their state. early_formats/ has the details.

Every test runs with a wall clock that starts an hour after its sample was recorded.
"""

import json
import re
import signal
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from conftest import ROOT
from early_formats import COMMITS, archive, expected, sample_names
from early_formats.api import Api, body_of, call_sqs, encode, load_methods
from early_formats.expected import PENDING, READY, RETRYING, SCHEDULED, without
from launcher import HOST, eventually, free_port
from test_stored import unpack

from cluster import NODES, Cluster

METHODS = load_methods(ROOT / "proto")
CLUSTER_FORMATS = [version for version in COMMITS if "cluster" in sample_names(version)]
# From this format on, deduplication IDs have today's hash. An earlier ID can be hashed again only from its message.
ID_HASH_SINCE = 13

every_format = pytest.mark.parametrize("version", COMMITS)


class Sample:
    """A sample, unpacked in the shell's directory."""

    def __init__(self, shell, version, name="standalone"):
        unpack(shell, archive(version, name))
        self.shell, self.version = shell, version
        self.record = json.loads((shell.directory / "record.json").read_text())
        self.queues = self.record["queues"]
        self.now = self.record["recorded_at"] + 3600
        self._flags = "--force-new-cluster" if name == "cluster" else ""

    def restore_command(self, backup="backup", directory="bbq-data", old="old"):
        return f"bbq restore {backup} --data-dir {directory} --keep-tokens --old-data-dir {old} {self._flags}"

    def serve(self):
        """Starts the restored server, and returns its API. The shell's commands use the old CA and admin token."""
        # Format 1 did not store the key of its CA.
        old_certificate = (
            "--set tls.certificate=bbq-data/old-server.pem --set tls.key=bbq-data/old-server.key"
        )
        flags = old_certificate if self.version == 1 else ""
        self.server = self.shell.serve(f"bbq serve {flags}", listeners=["plaintext.listen", "sqs.listen"])
        self.use_old_credentials(f"https://{self.shell.address}")
        return Api(METHODS, self.shell.addresses["plaintext.listen"], self.record["admin_token"])

    def restore_and_serve(self):
        self.shell.run(self.restore_command())
        return self.serve()

    def use_old_credentials(self, url):
        self.shell.environment.pop("BBQ_PROFILE", None)
        self.shell.environment |= {
            "BBQ_URL": url,
            "BBQ_CA_FILE": "old/ca.pem",
            "BBQ_TOKEN": self.record["admin_token"],
        }

    def stop_and_check(self):
        assert self.server.stop(signal.SIGTERM) == 0
        self.shell.run("bbq check bbq-data")

    def secret(self, name):
        return self.record["secrets"][name]["secret"]


def refusal(call, *arguments, **fields):
    with pytest.raises(grpc.RpcError) as error:
        call(*arguments, **fields)
    return error.value.code()


def files_in(directory):
    """The contents of each file, and None for each directory. Logs are the tests' own."""
    paths = [path for path in directory.rglob("*") if path.suffix != ".log"]
    return {path: path.read_bytes() if path.is_file() and not path.is_symlink() else None for path in paths}


def assert_refused(shell, command):
    """Returns the output of a command that must fail, and must leave every file as it was."""
    before = files_in(shell.directory)
    result = shell.attempt(command)
    output = result.stdout + result.stderr
    assert result.returncode != 0 and "panicked" not in output and "Usage:" not in output, output
    assert files_in(shell.directory) == before, command
    return output


def assert_same_messages(sample, name, queue):
    wanted = expected.messages(sample.record, name)
    assert [it["sequence"] for it in queue["messages"]] == [it["sequence"] for it in wanted], name
    for peeked, message in zip(queue["messages"], wanted):
        assert expected.comparable_message(sample.version, peeked) == message, name

    def count(*fields):
        return sum(int(queue["stats"].get(field, 0)) for field in fields)

    counts = {
        READY: count("ready", "blocked"),
        SCHEDULED: count("scheduled"),
        RETRYING: count("retrying"),
        PENDING: count("dead_letter_pending"),
    }
    assert Counter(counts) == Counter(message["state"] for message in wanted), name
    assert (count("leased"), queue["leases"]) == (0, []), name


def assert_same_jobs(name, queue, old):
    for id, status in old["statuses"].items():
        if status.get("cancel_requested"):
            assert queue["statuses"][id]["state"] == "JOB_STATE_CANCELLED", (name, id)
        else:
            assert expected.comparable_status(queue["statuses"][id]) == expected.status(status), (name, id)
    # The restore has ended these jobs, so their outcomes are the newest.
    ended = [expected.ENDED_JOBS[body_of(it)] for it in old["messages"] if body_of(it) in expected.ENDED_JOBS]
    outcomes = [expected.comparable_status(outcome) for outcome in queue["outcomes"]]
    assert sorted(outcome["state"] for outcome in outcomes[: len(ended)]) == sorted(ended), name
    assert outcomes[len(ended) :] == [expected.status(outcome) for outcome in old.get("outcomes", [])], name


def assert_same_tokens(sample, tokens):
    def unexpired(tokens):
        return {token["id"]: expected.token(token) for token in tokens if token["name"] != "expired"}

    restored, recorded = unexpired(tokens), unexpired(sample.record["tokens"])
    assert {id: restored.get(id) for id in recorded} == recorded
    # A restored server makes a new admin token for its profile.
    assert len(restored) <= len(recorded) + 1


def assert_complete(sample, api):
    state = api.state({name: list(queue["statuses"]) for name, queue in sample.queues.items()})
    assert sorted(state["queues"]) == sorted(sample.queues)
    targets = {queue["settings"].get("dead_letter_queue") for queue in sample.queues.values()}
    for name, old in sample.queues.items():
        queue = state["queues"][name]
        settings = expected.settings(sample.version, old["settings"])
        assert expected.comparable_settings(queue["settings"]) == settings, name
        assert (queue["created_at"], queue.get("labels")) == (old["created_at"], old.get("labels")), name
        assert queue.get("is_dead_letter_queue", False) == (name in targets or name.endswith(".dead")), name
        assert queue["stats"].get("circuit_opened_at") == old["stats"].get("circuit_opened_at"), name
        assert_same_messages(sample, name, queue)
        assert_same_jobs(name, queue, old)
    assert state["topics"] == [topic | expected.TOPIC_TRANSLATION for topic in sample.record["topics"]]
    assert [without(schedule, "permissions") for schedule in state["schedules"]] == sample.record["schedules"]
    assert_same_tokens(sample, state["tokens"])


def promote_all(api, queue):
    for state in (SCHEDULED, RETRYING):
        list(api.pages("PromoteMessages", queue=queue, selector={"state": state}))


def consume(api, queue, count):
    """Receives and acks `count` messages, and returns their deliveries."""
    deliveries = []
    while len(deliveries) < count:
        response = api("Receive", queue=queue, max_messages=min(count - len(deliveries), 1000), wait="60s")
        assert response, f"{queue} delivered {len(deliveries)} of {count} messages"
        deliveries += response["deliveries"]
        if receipts := [it["receipt"] for it in response["deliveries"] if "receipt" in it]:
            api("Ack", queue=queue, receipts=receipts)
    return deliveries


def receive_all(api, queue, count):
    """Leases `count` messages, one in each call, and asserts that no further message is deliverable."""
    deliveries = [delivery for _ in range(count) for delivery in api.receive(queue)]
    assert not api("Receive", queue=queue)
    return deliveries


@every_format
def test_a_converted_backup_has_the_recorded_state_also_after_a_restart(shell, version):
    sample = Sample(shell, version)
    old_files = files_in(shell.directory / "old")
    assert_complete(sample, sample.restore_and_serve())
    sample.stop_and_check()
    assert_complete(sample, sample.serve())
    assert files_in(shell.directory / "old") == old_files


@every_format
def test_the_output_names_each_translated_setting(shell, version):
    sample = Sample(shell, version)
    # The directory exists, as a mount point does.
    (shell.directory / "bbq-data").mkdir()
    changes = shell.json(sample.restore_command().strip())[0]["changes"]

    def named(setting):
        notes = [change for change in changes if change.startswith(f"{setting} is ")]
        return {thing for note in notes for thing in note.rpartition(": ")[2].split(", ")}

    assert named("discard_unroutable") == {f"topic {topic['name']}" for topic in sample.record["topics"]}
    for setting in ("discard_dead_letters", "dead_letter_expired"):
        assert named(setting) == {
            f"queue {name}"
            for name, old in sample.queues.items()
            if expected.settings(version, old["settings"]).get(setting) != old["settings"].get(setting)
        }
    assert ("queue defaults" in named("max_attempts")) == (version < 6)
    assert "queue defaults" in named("lease_duration")
    assert_complete(sample, sample.serve())


@every_format
def test_old_tokens_come_across_only_on_request(shell, version):
    sample = Sample(shell, version)
    shell.run(sample.restore_command().replace("--keep-tokens", ""))
    assert refusal(sample.serve(), "ListQueues") == grpc.StatusCode.UNAUTHENTICATED


def test_a_changed_token_file_or_a_wrong_old_directory_is_refused(shell):
    sample = Sample(shell, 3)
    assert "missing" in assert_refused(shell, sample.restore_command(old="missing"))
    tokens = shell.directory / "old/tokens.json"
    tokens.write_text(tokens.read_text().replace("shop/*", "*"))
    assert "tokens.json: its checksum" in assert_refused(shell, sample.restore_command())


@every_format
def test_old_credentials_keep_their_permissions(shell, version):
    sample = Sample(shell, version)
    api = sample.restore_and_serve()
    for transport in ("", "--http2"):
        assert "defaults" in shell.run(f"bbq queue list {transport}")

    def holder(name):
        return api.with_token(sample.secret(name))

    for name in [
        "publisher",
        "expiring",
        "second-admin",
        *(["rotated", "successor"] if version >= 3 else []),
    ]:
        holder(name).publish("jobs", "new")
    holder("manager")("PeekMessages", queue="shop/jobs")
    holder("consumer").receive("shop/jobs")
    for name in ("consumer", "manager"):
        assert refusal(holder(name).publish, "jobs", "new") == grpc.StatusCode.PERMISSION_DENIED
    assert refusal(holder("publisher").publish, "defaults", "new") == grpc.StatusCode.PERMISSION_DENIED
    for name in ("revoked", "expired"):
        assert refusal(holder(name).publish, "jobs", "new") == grpc.StatusCode.UNAUTHENTICATED
    if version >= 6:
        endpoint = (shell.addresses["sqs.listen"], sample.record["secrets"]["sqs"], sample.now)
        url = call_sqs(*endpoint, "GetQueueUrl", QueueName="standard")["QueueUrl"]
        [message] = call_sqs(*endpoint, "ReceiveMessage", QueueUrl=url, MessageAttributeNames=["All"])[
            "Messages"
        ]
        assert (message["Body"], message["MessageAttributes"]["count"]["StringValue"]) == ("ready", "7")
    if version >= 13:
        # Only the token name that published a job may look the job up without MANAGE.
        holder("publisher")("GetMessage", queue="jobs", id="owned")
        refusal(holder("expiring"), "GetMessage", queue="jobs", id="owned")


@every_format
def test_new_messages_meet_the_old_ids_keys_and_bindings(shell, version):
    sample = Sample(shell, version)
    api = sample.restore_and_serve()

    for old in sample.queues["unique"]["messages"]:
        result = api.publish("unique", "again", deduplication_id=old["message"]["deduplication_id"])
        assert result == {"sequence": old["sequence"], "duplicate": True}
    assert "duplicate" not in api.publish("unique", "new", deduplication_id="new")
    # A sequence number is never used twice, even if its queue is empty.
    assert api.publish("emptied", "new") == {"sequence": "2"}

    # Key b waits for its retry. Each of the other keys delivers only its first message.
    for key in "abcd":
        api.publish("keys", "new", ordering_key=key)
    delivered = {it["message"]["ordering_key"]: body_of(it) for it in receive_all(api, "keys", 3)}
    assert delivered == {"a": "leased", "c": "waiting 0", "d": "new"}
    receive_all(api, "fifo-retrying", 0)

    message = {"body": encode("new"), "attributes": {"type": "order"}}
    [result] = api("Publish", topic="shop/events", routing_key="eu.fr", messages=[message])["results"]
    assert sorted(copy["queue"] for copy in result["routed"]) == ["shop/all", "shop/eu"]

    if version >= 6:
        # An old and a new message of one key share the limit of one lease.
        for key in "abc":
            api.publish("fair", "new", fairness_key=key)
        assert sorted(it["message"]["fairness_key"] for it in receive_all(api, "fair", 3)) == ["a", "b", "c"]
        api.publish("paged-keys", "new", fairness_key="tenant-1")
        assert len({it["message"]["fairness_key"] for it in receive_all(api, "paged-keys", 4)}) == 4
    if version >= 13:
        assert api.publish("unique", "again", deduplication_id="acked") == {
            "sequence": "1",
            "duplicate": True,
        }
        for id in ("running", "retrying", "replacing", "scheduled", "ready"):
            assert api.publish("exports", "again", id=id).get("duplicate"), id
    sample.stop_and_check()


@every_format
def test_old_dead_letters_can_be_redriven(shell, version):
    sample = Sample(shell, version)
    api = sample.restore_and_serve()
    pages = api.pages("RedriveMessages", queue="failed")
    assert sum(int(page.get("moved", 0)) for page in pages) == 3
    assert [body_of(it) for it in consume(api, "expiring", 1)] == ["dead by its time to live"]
    first, *others = consume(api, "failing", 3)
    assert (body_of(first), first["attempt"], first["message"]["attributes"]) == (
        "dead by a nack",
        1,
        {"a": "b"},
    )
    assert sorted(map(body_of, others)) == ["dead after two attempts", "redriven"]
    sample.stop_and_check()


@every_format
def test_every_old_message_is_delivered_in_order_and_without_a_lost_attempt(shell, version):
    sample = Sample(shell, version)
    api = sample.restore_and_serve()
    api("CreateQueue", name="missing")
    mask = "paused,delay,maxMessages,overflow,maxInFlightPerKey,circuitBreaker"
    for name in sample.queues:
        api("UpdateQueue", name=name, update_mask=mask)

    # Pending dead letters move on, now that there is room.
    for source in ("into-missing", "into-full"):
        eventually(
            "the pending dead letter", lambda source=source: not api.stats(source).get("dead_letter_pending")
        )
    assert [body_of(it) for it in consume(api, "missing", 1)] == ["pending"]
    assert [body_of(it) for it in consume(api, "full", 2)] == ["ready", "pending"]

    for name in sample.queues.keys() - {"into-missing", "into-full", "full"}:
        wanted = {it["sequence"]: it for it in expected.messages(sample.record, name)}
        promote_all(api, name)
        deliveries = consume(api, name, len(wanted))
        assert sorted(it["sequence"] for it in deliveries) == sorted(wanted), name
        sequences_by_key = defaultdict(list)
        for delivery in deliveries:
            old = wanted[delivery["sequence"]]
            assert (delivery.get("message", {}), delivery["published_at"]) == (
                old.get("message", {}),
                old["published_at"],
            )
            # A dead letter shows the attempts that it had in its source queue.
            assert delivery["attempt"] == (1 if "dead_letter" in old else old["attempts"] + 1), (name, old)
            sequences_by_key[delivery.get("message", {}).get("ordering_key")].append(
                int(delivery["sequence"])
            )
        if sample.queues[name]["settings"]["ordering"] != "ORDERING_UNORDERED":
            assert all(sequences == sorted(sequences) for sequences in sequences_by_key.values()), name
        if name == "jobs":
            assert deliveries[0]["message"]["priority"] == 9
        assert without(api.stats(name), "consumers") == {}, name
    sample.stop_and_check()


@every_format
def test_old_delays_end_and_old_messages_expire_on_time(shell, version):
    sample = Sample(shell, version)
    shell.run(sample.restore_command())
    advance_clock(shell, 11 * 24 * 3600)
    api = sample.serve()
    # After 11 days, two messages have outlived their 10 days, and the delays of 20 days and more have not ended.
    absent = {"ready with a time to live", "delayed less", "delayed", "delayed until a date"}
    wanted = [body_of(it) for it in sample.queues["jobs"]["messages"] if body_of(it) not in absent]
    assert sorted(map(body_of, consume(api, "jobs", len(wanted)))) == sorted(wanted)
    receive_all(api, "jobs", 0)
    if version >= 6:
        assert [body_of(it) for it in consume(api, "held", 2)] == ["held 1", "held 2"]
    assert "duplicate" not in api.publish("unique", "again", deduplication_id="ready")


def advance_clock(shell, seconds):
    offset = shell.directory / "clock-offset"
    offset.write_text(str(int(offset.read_text()) + seconds))


@every_format
def test_the_id_of_an_acked_message_is_kept_or_stops_the_restore(shell, version):
    sample = Sample(shell, version, "acked-id")
    if version >= ID_HASH_SINCE:
        assert sample.restore_and_serve().publish("payments", "again", deduplication_id="acked")["duplicate"]
        return
    output = assert_refused(shell, sample.restore_command())
    assert "payments" in output and "deduplication" in output, output
    dropped = shell.run(sample.restore_command(directory="dropped") + " --drop-deduplication-ids 2>&1")
    assert "the deduplication IDs of removed messages are dropped: queue payments" in dropped
    # Once the queue's window has passed, nothing is lost with the ID.
    advance_clock(shell, 24 * 3600)
    assert_complete(sample, sample.restore_and_serve())


@pytest.mark.parametrize("old", ["old", "old-joined"])
@pytest.mark.parametrize("version", CLUSTER_FORMATS)
def test_the_backup_of_a_cluster_becomes_a_cluster_again(shell, version, old):
    sample = Sample(shell, version, "cluster")
    shell.run(sample.restore_command(directory="node-1", old=old))
    cluster = Cluster(shell, "--set cluster.bootstrap=true")
    sample.use_old_credentials(shell.environment["BBQ_URL"])
    addresses = {node: f"{HOST}:{free_port()}" for node in NODES}
    # No node is ready before all its peers have answered.
    with ThreadPoolExecutor(len(NODES)) as pool:
        starts = [
            pool.submit(cluster.start, node, flags=f"--set plaintext.listen={address}")
            for node, address in addresses.items()
        ]
    for start in starts:
        start.result()
    cluster.wait_until_healthy()
    # Followers forward reads, so only a leader shows its own copy.
    for node, address in addresses.items():
        cluster.make_leader(node)
        api = Api(METHODS, address, sample.record["admin_token"])
        assert_complete(sample, api)
    api.with_token(sample.secret("publisher")).publish("jobs", "new")
    assert sorted(map(body_of, consume(api, "jobs", 3))) == ["leased", "new", "ready"]
    cluster.stop_and_check()


@pytest.mark.parametrize("version", CLUSTER_FORMATS)
def test_the_backup_of_a_cluster_needs_its_flag(shell, version):
    command = Sample(shell, version, "cluster").restore_command().replace("--force-new-cluster", "")
    assert "To convert it, pass --force-new-cluster" in assert_refused(shell, command)


def test_the_printed_commands_serve_format_1_with_its_old_certificate(shell):
    output = shell.run(Sample(shell, 1).restore_command() + " 2>&1")
    shell.serve(re.search(r"`(bbq serve .*)` serves it", output)[1])
    variables = re.search(r"use (BBQ_PROFILE=.*) instead", output)[1]
    assert "defaults" in shell.run(f"{variables} bbq queue list")
    assert "defaults" in shell.run("BBQ_PROFILE=bbq-data/client.toml BBQ_CA_FILE=old/ca.pem bbq queue list")


@every_format
def test_an_old_directory_is_left_alone_and_the_error_names_its_commit(shell, version):
    Sample(shell, version)
    listeners = f"--listen {HOST}:{free_port()} --set operations_listen=off --set web.listen=off"
    for command in (
        f"exec bbq serve --data-dir old {listeners}",
        "bbq check old",
        "bbq salvage old salvaged",
    ):
        assert COMMITS[version] in assert_refused(shell, command), command


@every_format
def test_a_cut_or_damaged_backup_is_refused_and_leaves_nothing(shell, version):
    sample = Sample(shell, version)
    backup = (shell.directory / "backup").read_bytes()
    broken = [backup[:length] for length in (20, len(backup) // 2, len(backup) - 1)]
    for offset in (len(backup) // 3, len(backup) * 2 // 3, len(backup) - 1):
        broken.append(backup[:offset] + bytes([backup[offset] ^ 1]) + backup[offset + 1 :])
    for data in broken:
        (shell.directory / "broken").write_bytes(data)
        assert_refused(shell, sample.restore_command(backup="broken"))
