import { Client, type Delivery } from "bbq-client";

async function buildReport(job: Delivery) {
  console.log(job.id);
}

const client = await Client.connect();
await client.ensureQueue("reports", { maxInFlightPerKey: 4 });
const ids = ["acme-1", "acme-2", "acme-3", "acme-4", "globex-1", "globex-2"];
for (const id of ids) {
  const tenant = id.slice(0, id.indexOf("-"));
  await client.publish("reports", { body: "report", id, fairnessKey: tenant });
}

// One job at a time, only to show the order of delivery.
const worker = client.work("reports", buildReport, { concurrency: 1, maxInFlight: 1 });
for (const id of ids) await client.waitForMessage("reports", id);
await client.close();
await worker;
