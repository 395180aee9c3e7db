// The scenarios in which a bulk publisher meets a failure, and must leave no gap in a FIFO queue.

import assert from "node:assert/strict";

import { BbqError, type Publishable, type PublishCounts, type Publisher } from "../src/index.js";
import { askHost, take, type Task, untilCounts, within } from "./harness.js";

interface Stop {
  error: BbqError;
  counts: PublishCounts;
  handedOver: number;
}

/** Hands `messages` to the publisher and flushes. Returns the first error, if there is one. */
async function handOver(publisher: Publisher, messages: Publishable[]): Promise<Stop | undefined> {
  let handedOver = 0;
  try {
    for (const message of messages) {
      handedOver += 1;
      await publisher.send(message);
    }
    await within(publisher.flush(), "the flush");
    return undefined;
  } catch (error) {
    assert(error instanceof BbqError && error.publishCounts !== undefined, String(error));
    const { stored, notStored, unknown } = error.publishCounts;
    assert(
      error.message.includes(`${stored} stored, ${notStored} not stored, ${unknown} unknown`),
      error.message,
    );
    assert.doesNotMatch(error.message, /nothing was stored/);
    return { error, counts: error.publishCounts, handedOver };
  }
}

async function bodies({ client, queue }: Task): Promise<string[]> {
  const { messages } = await client.admin.peekMessages({ queue, pageSize: 100 });
  return messages.map(({ message }) => Buffer.from(message!.body).toString());
}

async function refusal(task: Task): Promise<void> {
  const { client, queue } = task;
  await client.ensureQueue(queue, { ordering: "fifo" });
  const publisher = client.publisher(queue);
  const first = await handOver(publisher, ["a", "b", { body: "c", priority: 5 }, "d", "e"]);
  assert(first, "there was no error");
  assert.deepEqual([first.error.code, first.error.reason], ["FAILED_PRECONDITION", "PRIORITY_NOT_SUPPORTED"]);
  assert.deepEqual(first.counts, { stored: 2, notStored: first.handedOver - 2, unknown: 0 });

  const second = await handOver(publisher, ["open", "x".repeat(5_000_000), "withdraw"]);
  assert.equal(second?.error.code, "RESOURCE_EXHAUSTED", second?.error.message);
  assert.deepEqual(second.counts, { stored: 1, notStored: second.handedOver - 1, unknown: 0 });

  assert.equal(await handOver(publisher, ["last"]), undefined);
  assert.deepEqual(await bodies(task), ["a", "b", "open", "last"]);
}

async function full({ client, queue, messages }: Task): Promise<void> {
  await client.ensureQueue(queue, { ordering: "fifo", maxMessages: 50 });
  const numbers = Array.from({ length: messages }, (_, index) => String(index));
  // A low limit, because each attempt hands over this many messages before it sees the error.
  const publisher = client.publisher(queue, { unconfirmedMax: 100 });
  /** Returns the number of the first message that is not stored. */
  const publishFrom = async (first: number) => {
    const stop = await handOver(publisher, numbers.slice(first));
    if (stop === undefined) return messages;
    assert.deepEqual([stop.error.reason, stop.counts.unknown], ["QUEUE_FULL", 0]);
    return first + stop.counts.stored;
  };
  let stored = await publishFrom(0);
  assert.equal(stored, 50);

  const resume = async () => {
    while (stored < messages) stored = await publishFrom(stored);
  };
  const consume = async () => {
    await using subscription = client.subscribe(queue);
    for (const number of numbers) {
      const [delivery] = await take(subscription, 1);
      assert.equal(delivery!.text(), number);
      await delivery!.ack();
    }
  };
  await Promise.all([resume(), consume()]);
  await untilCounts(client, queue, 0, 0);
}

async function outage(task: Task): Promise<void> {
  const { client, queue } = task;
  await client.ensureQueue(queue, { ordering: "fifo" });
  const publisher = client.withDeadline(2_000).publisher(queue);
  assert.equal(await handOver(publisher, ["0", "1"]), undefined);
  await askHost("stop");
  await assert.rejects(publisher.publish("2"), BbqError);
  await askHost("start");
  await client.publish(queue, "separate");

  const stop = await handOver(publisher, ["3"]);
  assert(stop, "the publisher has not stopped");
  assert.deepEqual([stop.counts.stored, stop.counts.notStored + stop.counts.unknown], [0, 2]);
  assert.equal(await handOver(publisher, ["2", "3"]), undefined);
  assert.deepEqual(await bodies(task), ["0", "1", "separate", "2", "3"]);
}

/** The scenarios by name. */
export const PUBLISHER_SCENARIOS: Record<string, (task: Task) => Promise<void>> = {
  "publisher-refusal": refusal,
  "publisher-full": full,
  "publisher-outage": outage,
};
