import { Client, type Delivery } from "bbq-client";

async function charge(job: Delivery) {
  // Pass this key to your payment provider.
  console.log("charging with the idempotency key", job.deduplicationId);
}

async function requestCharge(client: Client) {
  const message = { body: "19.99", id: "order-7", deduplicationId: "charge-7" };
  return (await client.publish("charges", message)).duplicate ? "duplicate" : "stored";
}

const client = await Client.connect();
await client.ensureQueue("charges", { deduplicationWindowMs: 24 * 60 * 60 * 1_000 });
console.log("first request:", await requestCharge(client));

// In production, the worker is a process of its own that awaits client.work.
const worker = client.work("charges", charge);
await client.waitForMessage("charges", "order-7");

console.log("second request:", await requestCharge(client));
await client.close();
await worker;
