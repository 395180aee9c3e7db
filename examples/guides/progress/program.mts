import { EventEmitter, once } from "node:events";
import { Client, type Delivery } from "bbq-client";

const screen = new EventEmitter();

async function exportPages(job: Delivery) {
  for (const page of [1, 2, 3]) {
    job.reportProgress(`writing page ${page} of 3`);
    await once(screen, "printed"); // Simulates slow work.
  }
  return `/downloads/${job.id}.pdf`;
}

const client = await Client.connect();
await client.ensureQueue("exports");
// In production, the worker is a process of its own that awaits client.work.
const worker = client.work("exports", exportPages);

await client.publish("exports", { body: "orders", id: "export-7" });
for await (const status of client.watchMessage("exports", "export-7")) {
  if (status.finished) {
    console.log(status.state, status.resultText());
  } else if (status.progress.length > 0) {
    console.log(status.progressText());
    screen.emit("printed");
  }
}
await client.close();
await worker;
