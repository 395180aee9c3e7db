// Runs the scenario that the argument names. The SDK itself checks the MD5 of each body, sent or received.
import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import AWS from "aws-sdk";

const options = { endpoint: "http://127.0.0.1:9324", region: "us-east-1", computeChecksums: true };
const sqs = new AWS.SQS(options);
assert.equal(sqs.api.protocol, "query");
const { QueueUrl } = await sqs.createQueue({ QueueName: "orders" }).promise();
const call = (action, input) => sqs[action]({ QueueUrl, ...input }).promise();
const ids = (entries) => entries.map((entry) => entry.Id).sort();

async function receive(count) {
  const input = { MaxNumberOfMessages: 10, WaitTimeSeconds: 20, MessageAttributeNames: ["All"] };
  const messages = [];
  while (messages.length < count) {
    const { Messages } = await call("receiveMessage", { ...input, VisibilityTimeout: 600 });
    assert.ok(Messages, "a message is missing");
    messages.push(...Messages);
  }
  return messages;
}

async function text() {
  const value = " one\r\ntwo\rthree\t<a b='c'>&amp;\"]]> +%20 é 🍖\r\n";
  const MessageAttributes = { note: { DataType: "String", StringValue: value } };
  await call("sendMessage", { MessageBody: value, MessageAttributes });
  const [message] = await receive(1);
  assert.equal(message.Body, value);
  assert.equal(message.MessageAttributes.note.StringValue, value);
}

async function binary() {
  const bytes = Buffer.from(Array.from({ length: 256 }, (_, byte) => byte));
  // The SDK does not check the MD5 of attributes, so it is computed here as Amazon specifies it.
  const sized = (value) => [Buffer.from([0, 0, value.length >> 8, value.length & 255]), Buffer.from(value)];
  const parts = [...sized("picture"), ...sized("Binary.png"), Buffer.from([2]), ...sized(bytes)];
  const md5 = createHash("md5").update(Buffer.concat(parts)).digest("hex");

  const MessageAttributes = { picture: { DataType: "Binary.png", BinaryValue: bytes } };
  const sent = await call("sendMessage", { MessageBody: "hello", MessageAttributes });
  const [message] = await receive(1);
  const { DataType, BinaryValue } = message.MessageAttributes.picture;
  assert.deepEqual({ DataType, BinaryValue }, MessageAttributes.picture);
  assert.deepEqual([sent.MD5OfMessageAttributes, message.MD5OfMessageAttributes], [md5, md5]);
}

async function batches() {
  const good = [..."abcdefghi"];
  const Entries = [...good.map((Id) => ({ Id, MessageBody: Id })), { Id: "bad", MessageBody: "\0" }];
  const sent = await call("sendMessageBatch", { Entries });
  assert.deepEqual([ids(sent.Successful), ids(sent.Failed)], [good, ["bad"]]);
  assert.deepEqual([sent.Failed[0].Code, sent.Failed[0].SenderFault], ["InvalidMessageContents", true]);

  const receipts = async () =>
    (await receive(9)).map(({ Body, ReceiptHandle }) => ({ Id: Body, ReceiptHandle }));
  const returns = (await receipts()).map((entry) => ({ ...entry, VisibilityTimeout: 0 }));
  assert.deepEqual(ids((await call("changeMessageVisibilityBatch", { Entries: returns })).Successful), good);

  const deletions = [...(await receipts()), { Id: "bad", ReceiptHandle: "nonsense" }];
  const deleted = await call("deleteMessageBatch", { Entries: deletions });
  assert.deepEqual([ids(deleted.Successful), ids(deleted.Failed)], [good, ["bad"]]);
  assert.equal((await call("receiveMessage")).Messages, undefined);
}

async function errors() {
  const refused = (promise, code, statusCode = 400) => assert.rejects(promise, { code, statusCode });
  const prefix = "AWS.SimpleQueueService";
  await refused(sqs.getQueueUrl({ QueueName: "missing" }).promise(), `${prefix}.NonExistentQueue`);
  const different = { QueueName: "orders", Attributes: { VisibilityTimeout: "1" } };
  await refused(sqs.createQueue(different).promise(), "QueueAlreadyExists");
  const entry = { Id: "a", MessageBody: "a" };
  await refused(call("sendMessageBatch", { Entries: [entry, entry] }), `${prefix}.BatchEntryIdsNotDistinct`);
  await refused(call("sendMessageBatch", { Entries: [] }), `${prefix}.EmptyBatchRequest`);
  await refused(call("receiveMessage", { MaxNumberOfMessages: 11 }), "InvalidParameterValue");
  const deletion = call("deleteMessage", { ReceiptHandle: "nonsense" });
  await assert.rejects(deletion, { code: "ReceiptHandleIsInvalid" });
  const credentials = new AWS.Credentials(process.env.AWS_ACCESS_KEY_ID, "wrong");
  const unknown = new AWS.SQS({ ...options, credentials });
  await refused(unknown.listQueues().promise(), "SignatureDoesNotMatch", 403);
}

await { text, binary, batches, errors }[process.argv[2]]();
