import { Client, type Delivery } from "bbq-client";

async function cleanUp(job: Delivery) {
  return `${job.attributes["bbq-schedule"]} removed the ${job.text()}`;
}

const client = await Client.connect();
await client.ensureQueue("cleanups");
await client.ensureSchedule("nightly", {
  cron: "0 3 * * *",
  timeZone: "Europe/Berlin",
  queue: "cleanups",
  message: { body: "expired sessions", id: "cleanup" },
});
// In production, the worker is a process of its own that awaits client.work.
const worker = client.work("cleanups", cleanUp);

await client.runSchedule("nightly"); // Tries it now, instead of waiting for the night.
console.log((await client.waitForMessage("cleanups", "cleanup")).resultText());
await client.close();
await worker;
