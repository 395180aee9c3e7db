// The worker of docs/guides/workers.md.

import { Client, type Delivery, Permanent } from "bbq-client";

async function resize(job: Delivery) {
  const image = job.text();
  if (image === "") throw new Permanent("the image is empty");
  if (image.startsWith("flaky") && job.attempt === 1) throw new Error("the disk is busy");
  await job.ackAndPublish("thumbnails", "small " + image);
}

const client = await Client.connect();
await client.ensureQueue("thumbnails");
await client.ensureQueue("resize");
await client.work("resize", resize, { concurrency: 8 });
await client.close();
process.exit(); // A handler that hangs would keep Node.js running.
