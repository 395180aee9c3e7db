// One worker serves two queues, and runs at most two jobs of `avatars` at a time.

import { Tasks } from "bbq-client";

const tasks = new Tasks();

const sendInvoice = tasks.task(
  "send_invoice",
  async (number: number) => {
    return `mailed invoice ${number}`;
  },
  { queue: "invoices" },
);

const resizeAvatar = tasks.task(
  "resize_avatar",
  async (file: string, width: number) => {
    return `resized ${file} to ${width} pixels`;
  },
  { queue: "avatars" },
);

// In production, the worker is a process of its own that awaits tasks.work.
const worker = tasks.work({ concurrency: { avatars: 2 } });

for (const job of [await sendInvoice.enqueue(42), await resizeAvatar.enqueue("ada.png", 64)]) {
  console.log(`${job.queue}: ${await job.result()}`);
}
await tasks.close();
await worker;
