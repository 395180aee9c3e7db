import { Client, type Delivery } from "bbq-client";

const ledger = new Map<string, string[]>([
  ["ada", []],
  ["grace", []],
]);

async function apply(job: Delivery) {
  const step = job.text();
  if (step === "deposit" && job.attempt === 1) throw new Error("the database is busy");
  ledger.get(job.orderingKey)?.push(`${step} (attempt ${job.attempt})`);
}

const client = await Client.connect();
await client.ensureQueue("accounts", { ordering: "by-key", processingTimeoutMs: 600_000 });
// In production, the worker is a process of its own that awaits client.work.
const worker = client.work("accounts", apply);

for (const step of ["open", "deposit", "withdraw"]) {
  for (const account of ledger.keys()) {
    await client.publish("accounts", { body: step, orderingKey: account, id: `${account}-${step}` });
  }
}

for (const [account, steps] of ledger) {
  await client.waitForMessage("accounts", `${account}-withdraw`);
  console.log(`${account}: ${steps.join(", ")}`);
}
await client.close();
await worker;
