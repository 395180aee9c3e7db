// BullMQ on ioredis. driver/rows.py describes the tuned settings for the page.

import { Queue, QueueEvents, Worker } from "bullmq";

export function connect(address, settings) {
  const [host, port] = address.split(":");
  const tuned = settings === "tuned";
  const connection = { host, port: Number(port) };
  // Pipelining makes a producer faster, but a worker slower.
  const queueOptions = { connection: { ...connection, enableAutoPipelining: tuned } };
  const workerOptions = { connection, ...(tuned && { removeOnComplete: { count: 0 } }) };
  const queues = new Map();
  return {
    async open(name) {
      if (!queues.has(name)) queues.set(name, new Queue(name, queueOptions));
      const queue = queues.get(name);
      await queue.waitUntilReady();
      return {
        publish: (body) => queue.add("job", body),
        fill: (bodies) => queue.addBulk(bodies.map((data) => ({ name: "job", data }))),
        count: () => queue.getJobCountByTypes("waiting", "active", "delayed", "failed"),
      };
    },
    async echo(name, concurrency) {
      // Finished jobs are kept, or a caller could miss the result.
      await new Worker(name, async (job) => job.data, { connection, concurrency }).waitUntilReady();
    },
    async caller(name) {
      const queue = new Queue(name, queueOptions);
      const events = new QueueEvents(name, { connection });
      await events.waitUntilReady();
      events.setMaxListeners(0);
      queue.setMaxListeners(0);
      return async (jobId, body) => (await queue.add("job", body, { jobId })).waitUntilFinished(events);
    },
    work(name, concurrency, handle) {
      new Worker(name, (job) => handle(job.data), { ...workerOptions, concurrency }).on(
        "error",
        console.error,
      );
    },
  };
}
