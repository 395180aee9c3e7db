import { Client, type Delivery } from "bbq-client";

async function sendText(job: Delivery) {
  return `sent ${job.text()}`;
}

const client = await Client.connect();
await client.ensureQueue("texts", { rateLimit: { messages: 2, periodMs: 1_000 } });
// In production, the worker is a process of its own that awaits client.work.
const worker = client.work("texts", sendText);

const started = performance.now();
const messages = [1, 2, 3, 4, 5].map((n) => ({ body: `text ${n}`, id: `text-${n}` }));
await client.publishAll("texts", messages);
for (const message of messages) {
  console.log((await client.waitForMessage("texts", message.id)).resultText());
}
console.log(performance.now() - started > 1_500 ? "spread out" : "all at once");
await client.close();
await worker;
