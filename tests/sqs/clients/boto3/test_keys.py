"""Access keys and signatures."""

import datetime
import http.client
import json
import re
import shlex
import tempfile
from pathlib import Path
from urllib.parse import urlsplit

from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from case import NO_QUEUE, Case, connect, short
from support import TIMEOUT, Cluster, doc_block, eventually

LIST = {"X-Amz-Target": "AmazonSQS.ListQueues", "Content-Type": "application/x-amz-json-1.0"}


def sign(key, url, body=b"{}", headers=LIST, method="POST", minutes=0, service="sqs"):
    """Returns the headers of a request that was signed `minutes` from now."""
    request = AWSRequest(method, url, dict(headers), body)
    time = datetime.datetime.now(datetime.UTC) + datetime.timedelta(minutes=minutes)
    request.context["timestamp"] = request.headers["X-Amz-Date"] = time.strftime("%Y%m%dT%H%M%SZ")
    auth = SigV4Auth(Credentials(key["access_key_id"], key["secret_access_key"]), service, "us-east-1")
    signature = auth.signature(auth.string_to_sign(request, auth.canonical_request(request)), request)
    auth._inject_signature_to_request(request, signature)
    return dict(request.headers)


def exchange(url, headers, body=b"{}", method="POST"):
    """Returns the status, the error code of the JSON protocol, and the body of the response."""
    parts = urlsplit(url)
    connection = http.client.HTTPConnection(parts.netloc, timeout=TIMEOUT)
    connection.request(method, url.split(parts.netloc, 1)[1] or "/", body, headers)
    response = connection.getresponse()
    text = response.read().decode()
    connection.close()
    return response.status, response.getheader("x-amzn-query-error", "").split(";")[0], text


class Signatures(Case):
    def outcome(self, headers, body=b"{}"):
        return exchange(self.cluster.url, headers, body)[:2]

    def sign(self, key=None, **options):
        return sign(key or self.key, self.cluster.url, **options)

    def test_a_wrong_secret_or_key_id_is_refused(self):
        key_id = self.key["access_key_id"]
        for code, change in [
            ("SignatureDoesNotMatch", {"secret_access_key": "wrong"}),
            ("InvalidClientTokenId", {"access_key_id": key_id[:15] + "0" * 32}),
            ("InvalidClientTokenId", {"access_key_id": "BBQ" + "0" * 44}),
            ("InvalidClientTokenId", {"access_key_id": "AKIAEXAMPLE"}),
        ]:
            self.fails(code, connect(self.cluster.url, self.key | change).list_queues)
        unknown = connect(self.cluster.url, self.key | {"access_key_id": "x"})
        self.fails("InvalidClientTokenId", unknown.send_message, QueueUrl="q", MessageBody="a" * (1 << 20))

    def test_a_clock_may_be_15_minutes_off(self):
        for minutes, expected in [(-13, 200), (13, 200), (-17, 400), (17, 400)]:
            code = "RequestExpired" if expected == 400 else ""
            self.assertEqual(self.outcome(self.sign(minutes=minutes)), (expected, code))

    def test_a_signed_request_cannot_be_changed(self):
        headers, mismatch = self.sign(), (403, "SignatureDoesNotMatch")
        self.assertEqual(self.outcome(headers), (200, ""))
        self.assertEqual(self.outcome(headers, b"{ }"), mismatch)
        self.assertEqual(self.outcome(headers | {"X-Amz-Target": "AmazonSQS.PurgeQueue"}), mismatch)
        self.assertEqual(self.outcome(headers | {"Host": "other"}), mismatch)
        self.assertEqual(exchange(self.cluster.url + "/?a=1", headers)[:2], mismatch)
        self.assertEqual(exchange(self.cluster.url + "/other", headers)[:2], mismatch)
        self.assertEqual(self.outcome(self.sign(service="sns")), mismatch)
        self.assertEqual(self.outcome(self.sign(headers={}) | LIST), (400, "IncompleteSignature"))

    def test_a_signature_for_sts_gets_the_account_and_nothing_else(self):
        def call(action, key=self.key):
            body, form = f"Action={action}".encode(), {"Content-Type": "application/x-www-form-urlencoded"}
            return exchange(self.cluster.url, self.sign(key, body=body, headers=form, service="sts"), body)[2]

        self.assertIn("<Account>000000000000</Account>", call("GetCallerIdentity"))
        self.assertIn("InvalidAction", call("ListQueues"))
        self.assertIn(
            "SignatureDoesNotMatch", call("GetCallerIdentity", self.key | {"secret_access_key": "wrong"})
        )

    def test_nothing_but_a_signature_authenticates(self):
        token = self.cluster.json("token", "create", "bearer", "--grant", "manage")["secret"]
        self.assertEqual(self.outcome(LIST), (403, "MissingAuthenticationToken"))
        self.assertEqual(
            self.outcome(LIST | {"bbq-signed-by": self.key["id"]}), (403, "MissingAuthenticationToken")
        )
        self.assertEqual(
            self.outcome(LIST | {"Authorization": f"Bearer {token}"}), (400, "IncompleteSignature")
        )

    def test_a_presigned_url_works_for_its_action_only(self):
        url = self.queue()
        if not self.speaks_query:
            query = f"{url}?Action=SendMessage&MessageBody=a%20b"
            self.assertEqual(exchange(query, sign(self.key, query, b"", {}, "GET"), b"", "GET")[0], 200)
        else:
            query = self.sqs.generate_presigned_url(
                "send_message", {"QueueUrl": url, "MessageBody": "a b"}, 600, "GET"
            )
            self.assertEqual(exchange(query.replace("SendMessage", "PurgeQueue"), {}, b"", "GET")[0], 403)
            self.assertEqual(exchange(query, {}, b"", "GET")[0], 200)
        self.assertEqual(self.receive_one(url)["Body"], "a b")

    def get(self, url, **headers):
        return exchange(url, sign(self.key, url, b"", headers, "GET"), b"", "GET")[::2]

    def test_a_queue_url_takes_only_actions_on_that_queue(self):
        url = self.queue()
        self.assertEqual(self.get(f"{url}?Version=2012-11-05"), (404, "<UnknownOperationException/>"))
        for action in ["CreateQueue&QueueName=other", "ListQueues"]:
            self.assertIn("<Code>InvalidAction", self.get(f"{url}?Action={action}")[1])
        self.assertEqual(self.get(f"{self.cluster.url}/000000000000/?Action=ListQueues")[0], 200)

    def test_a_query_is_answered_in_json_if_it_accepts_only_that(self):
        self.send(url := self.queue(), "a<b")
        get = lambda action: json.loads(self.get(f"{url}?Action={action}", Accept="application/json")[1])
        result = get("ReceiveMessage")["ReceiveMessageResponse"]["ReceiveMessageResult"]
        self.assertEqual(result["messages"][0]["Body"], "a<b")
        self.assertEqual(get("SendMessage")["Error"]["Code"], "MissingParameter")

    def test_malformed_requests_get_the_errors_of_sqs(self):
        for body in [
            b"{",
            b"[1, 2]",
            b'{"QueueNamePrefix": {}}',
            b"\xff",
            b"[" + b"0," * 5000 + b"0]",
            b"[" * 5000,
        ]:
            self.assertEqual(self.outcome(self.sign(body=body), body), (400, "SerializationException"))
        self.assertEqual(
            self.outcome(self.sign(headers={"X-Amz-Target": "AmazonSQS.Nope"})), (400, "InvalidAction")
        )
        for body, code in [
            (b"Action=Nope", "InvalidAction"),
            (b"a=1", "MissingAction"),
            (b"a=%FF", "MalformedQ"),
        ]:
            status, _, text = exchange(self.cluster.url, self.sign(body=body, headers={}), body)
            self.assertTrue(status == 400 and f"<Code>{code}" in text, text)


class Keys(Case):
    def client(self, *arguments):
        return connect(self.cluster.url, self.cluster.key(*arguments))

    def test_grants_apply(self):
        url, other = self.queue(), self.queue()
        self.send(other)
        producer = self.client("--grant", f"publish:{short(url)}")
        producer.send_message(QueueUrl=url, MessageBody="x")
        self.assertEqual(producer.list_queues()["QueueUrls"], [url])
        self.fails("AccessDenied", producer.send_message, QueueUrl=other, MessageBody="x")
        self.fails("AccessDenied", producer.receive_message, QueueUrl=url)
        self.fails("AccessDenied", producer.purge_queue, QueueUrl=url)
        self.fails("AccessDenied", producer.create_queue, QueueName=self.name())

    def test_a_policy_neither_grants_nor_denies(self):
        policy = lambda effect: json.dumps(
            {"Statement": [{"Effect": effect, "Principal": "*", "Action": "sqs:*"}]}
        )
        denied, allowed = self.queue(Policy=policy("Deny")), self.queue(Policy=policy("Allow"))
        producer = self.client("--grant", f"publish:{short(denied)}")
        producer.send_message(QueueUrl=denied, MessageBody="x")
        self.fails("AccessDenied", producer.send_message, QueueUrl=allowed, MessageBody="x")

    def test_any_key_that_may_consume_can_use_a_receipt_handle(self):
        self.send(url := self.queue())
        handle = {"QueueUrl": url, "ReceiptHandle": self.receive_one(url)["ReceiptHandle"]}
        self.fails("AccessDenied", self.client("--grant", f"publish:{short(url)}").delete_message, **handle)
        other = self.cluster.key("--grant", f"consume:{short(url)}", name="other")
        connect(self.cluster.url, other).delete_message(**handle)
        self.assertEqual(self.counts(url), (0, 0, 0))

    def test_a_key_sees_only_its_namespace(self):
        url, tenant = self.queue(), self.client("--namespace", "tenant")
        self.fails(NO_QUEUE, tenant.send_message, QueueUrl=url, MessageBody="x")
        self.assertEqual(tenant.create_queue(QueueName=short(url))["QueueUrl"], url)
        tenant.send_message(QueueUrl=url, MessageBody="x")
        self.assertEqual(self.cluster.json("queue", "show", f"tenant/{short(url)}")["ready"], 1)
        self.assertEqual((self.counts(url), tenant.list_queues()["QueueUrls"]), ((0, 0, 0), [url]))
        self.assertEqual(self.sqs.list_queues()["QueueUrls"].count(url), 1)
        self.fails(NO_QUEUE, self.sqs.get_queue_url, QueueName=f"tenant/{short(url)}")

    def test_a_key_that_could_not_work_is_not_created(self):
        for arguments, remedy in [
            (["--namespace", "shop", "--grant", "publish:jobs"], "shop/jobs"),
            (["--grant", "publish:shop/*"], "--namespace"),
            (["--grant", "admin"], "MANAGE"),
        ]:
            self.assertRaisesRegex(AssertionError, f"error: .*{remedy}", self.cluster.key, *arguments)

    def test_rotation_makes_a_new_key_and_revocation_ends_one(self):
        old = self.cluster.key()
        new = self.cluster.json("token", "rotate", old["id"])
        old_client, new_client = connect(self.cluster.url, old), connect(self.cluster.url, new)
        old_client.list_queues()
        self.cluster.cli("token", "revoke", old["id"])
        self.fails("InvalidClientTokenId", old_client.list_queues)
        new_client.list_queues()

    def test_no_file_holds_a_key_and_a_key_is_no_bearer_token(self):
        with tempfile.TemporaryDirectory() as directory:
            audit, backup = Path(directory, "audit.log"), Path(directory, "backup")
            with Cluster(settings=[f"audit.file={audit}", "log.level=debug"]) as cluster:
                key, node = cluster.key(name="shop"), cluster.nodes[0]
                connect(cluster.url, key).create_queue(QueueName="jobs")
                self.fails(
                    "SignatureDoesNotMatch",
                    connect(cluster.url, key | {"secret_access_key": "x"}).list_queues,
                )
                cluster.cli("backup", str(backup))
                eventually("the audit log", lambda: "UNAUTHENTICATED" in audit.read_text())
                entries = [json.loads(line) for line in audit.read_text().splitlines()]
                self.assertTrue(
                    any({"shop", "CreateQueue", "jobs"} <= set(map(str, it.values())) for it in entries)
                )
                files = [audit, backup, node.log, *(it for it in node.data.rglob("*") if it.is_file())]
                for secret in [key["access_key_id"], key["secret_access_key"]]:
                    self.assertEqual([it for it in files if secret.encode() in it.read_bytes()], [])
                    profile = node.data / "client.toml"
                    profile.write_text(re.sub(r"(?m)^token = .*", f'token = "{secret}"', profile.read_text()))
                    self.assertRaisesRegex(AssertionError, "token is unknown", cluster.cli, "queue", "list")
                    profile.write_text(profile.read_text().replace(secret, "x"))

    def test_the_documented_keys_reach_their_queue(self):
        self.cluster.cli("queue", "create", "shop/orders")
        commands = [shlex.split(line)[1:] for line in doc_block("keys").splitlines()]
        producer, consumer = [connect(self.cluster.url, self.cluster.json(*command)) for command in commands]
        producer.send_message(QueueUrl="orders", MessageBody="hello")
        self.assertEqual(consumer.receive_message(QueueUrl="orders")["Messages"][0]["Body"], "hello")
