import { Client, type Delivery, Permanent } from "bbq-client";

async function sendMail(job: Delivery) {
  const address = job.text();
  console.log(`attempt ${job.attempt}: ${address}`);
  if (!address.includes("@")) throw new Permanent("not an address");
  // Simulates a short outage.
  if (job.attempt < 3) throw new Error("the mail server is down");
}

const client = await Client.connect();
const retryBackoff = { initialMs: 1_000, multiplier: 2, maxMs: 600_000 };
await client.ensureQueue("reminders", { maxAttempts: 20, retryBackoff });
// In production, the worker is a process of its own that awaits client.work.
const worker = client.work("reminders", sendMail);

for (const [i, address] of ["ada@example.org", "nobody"].entries()) {
  const id = `mail-${i + 1}`;
  await client.publish("reminders", { body: address, id });
  const status = await client.waitForMessage("reminders", id);
  console.log(id, status.state);
}
await client.close();
await worker;
