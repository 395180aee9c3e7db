// Runs the scenario that the argument names. The caller limits its time.
import assert from "node:assert/strict";
import { once } from "node:events";
import { setTimeout } from "node:timers/promises";
import { SQS } from "@aws-sdk/client-sqs";
import { Consumer } from "sqs-consumer";

const sqs = new SQS({ endpoint: "http://127.0.0.1:9324", region: "us-east-1" });
const create = async (QueueName, Attributes) => (await sqs.createQueue({ QueueName, Attributes })).QueueUrl;
const attributes = async (QueueUrl) =>
  (await sqs.getQueueAttributes({ QueueUrl, AttributeNames: ["All"] })).Attributes;
const QueueUrl = await create("orders");
const send = () => sqs.sendMessage({ QueueUrl, MessageBody: "hello" });

function consume(options) {
  const consumer = Consumer.create({ sqs, queueUrl: QueueUrl, attributeNames: ["All"], ...options });
  consumer.on("error", assert.ifError).start();
  return consumer;
}

async function drained() {
  const { ApproximateNumberOfMessages: ready, ApproximateNumberOfMessagesNotVisible: hidden } =
    await attributes(QueueUrl);
  if (ready !== "0" || hidden !== "0") await setTimeout(50).then(drained);
}

async function heartbeats() {
  await send();
  const consumer = consume({
    visibilityTimeout: 6,
    heartbeatInterval: 1,
    async handleMessage(message) {
      // Without heartbeats, this rival would get the message after half of its wait.
      const rival = await sqs.receiveMessage({ QueueUrl, WaitTimeSeconds: 12 });
      assert.equal(rival.Messages, undefined);
      // The last heartbeat may arrive after the delete, and is then refused.
      consumer
        .off("error", assert.ifError)
        .on("error", (error) => assert.match(error.message, /changing visibility/));
      return message;
    },
  });
  await new Promise((resolve) =>
    consumer.on("processing_error", assert.ifError).on("message_processed", resolve),
  );
  await drained();
}

async function deadLetter() {
  const dead = await create("dead");
  const policy = { deadLetterTargetArn: (await attributes(dead)).QueueArn, maxReceiveCount: 3 };
  await sqs.setQueueAttributes({ QueueUrl, Attributes: { RedrivePolicy: JSON.stringify(policy) } });
  const { MessageId } = await send();
  const counts = [];
  consume({
    terminateVisibilityTimeout: true,
    async handleMessage(message) {
      counts.push(message.Attributes.ApproximateReceiveCount);
      throw new Error("the handler fails");
    },
  });
  const collector = consume({ queueUrl: dead, handleMessage: async (message) => message });
  const [letter] = await once(collector, "message_processed");
  assert.deepEqual(counts, ["1", "2", "3"]);
  assert.deepEqual([letter.MessageId, letter.Body], [MessageId, "hello"]);
  await drained();
}

await { send, drained, heartbeats, deadLetter }[process.argv[2]]();
process.exit();
