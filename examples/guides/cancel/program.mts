import { setTimeout } from "node:timers/promises";
import { Client, type Delivery } from "bbq-client";

async function render(job: Delivery) {
  for (let frame = 0; frame < 10_000; frame++) {
    job.signal.throwIfAborted();
    await setTimeout(100); // Simulates rendering a frame.
  }
}

const client = await Client.connect();
await client.ensureQueue("videos");
// In production, the worker is a process of its own that awaits client.work.
const worker = client.work("videos", render);

await client.publish("videos", { body: "holiday.mp4", id: "video-3" });
for await (const status of client.watchMessage("videos", "video-3")) {
  if (status.state === "running") break;
}

console.log("the cancellation is", (await client.cancelMessage("videos", "video-3")).result);
console.log("the job is", (await client.waitForMessage("videos", "video-3")).state);
await client.close();
await worker;
