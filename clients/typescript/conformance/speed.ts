// Drains a queue of 1 KiB messages in each consumption mode, and publishes from 16 tasks.
// Prints the rate and the client's CPU time.
//
// Usage: speed [--messages 2000] [--only receive]

import { randomBytes } from "node:crypto";
import { parseArgs } from "node:util";

import { Client, type Handler } from "../src/index.js";

type Drain = (queue: string, count: number) => Promise<void>;

const { values } = parseArgs({
  options: { messages: { type: "string", default: "2000" }, only: { type: "string", default: "" } },
});
const client = await Client.connect();

const modes: Record<string, Drain> = {
  async receive(queue, count) {
    while (count > 0) {
      for (const job of await client.receive(queue, { waitMs: 10_000 })) {
        await job.ack();
        count -= 1;
      }
    }
  },
  async subscribe(queue, count) {
    for await (const job of client.subscribe(queue)) {
      await job.ack();
      if (--count === 0) break;
    }
  },
  async "subscribe-later"(queue, count) {
    for await (const job of client.subscribe(queue)) {
      const acked = job.ack();
      if (--count === 0) return await acked;
    }
  },
  "work-publish": (queue, count) =>
    work(queue, count, (job) => job.ackAndPublish(`${queue}-results`, "done")),
  work: (queue, count) => work(queue, count, () => {}),
  async publish(queue, count) {
    const body = randomBytes(1024);
    const task = async () => {
      while (count-- > 0) await client.publish(`${queue}-results`, body);
    };
    await Promise.all(Array.from({ length: 16 }, task));
  },
};

function work(queue: string, count: number, handler: Handler): Promise<void> {
  const stop = new AbortController();
  const counting: Handler = async (job) => {
    await handler(job);
    if (--count === 0) stop.abort();
  };
  return client.work(queue, counting, { signal: stop.signal });
}

async function measure(drain: Drain, count: number): Promise<string> {
  const queue = `speed-${randomBytes(4).toString("hex")}`;
  const names = [queue, `${queue}-results`];
  for (const name of names) await client.ensureQueue(name);
  try {
    for (let at = 0; at < count; at += 1000)
      await client.publishAll(queue, Array(Math.min(count - at, 1000)).fill(randomBytes(1024)));
    const [started, cpu] = [performance.now(), process.cpuUsage()];
    await drain(queue, count);
    const rate = (count * 1000) / (performance.now() - started);
    const { user, system } = process.cpuUsage(cpu);
    const cost = (user + system) / count;
    return `${rate.toFixed().padStart(7)} messages/s ${cost.toFixed().padStart(6)} µs CPU/message`;
  } finally {
    for (const name of names) await client.admin.deleteQueue({ name });
  }
}

for (const [name, drain] of Object.entries(modes)) {
  if (values.only !== "" && name !== values.only) continue;
  // Warm up the JIT compiler.
  await measure(drain, Number(values.messages));
  console.log(name.padEnd(16), await measure(drain, Number(values.messages)));
}
await client.close();
