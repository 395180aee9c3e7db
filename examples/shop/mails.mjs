// Sends the mails. The server keeps all workers together within the queue's rate limit.
import { Client } from "bbq-client";

const client = await Client.connect();
await client.work("mails", async (job) => {
  const { to, subject } = job.json();
  console.log(`mails: "${subject}" to ${to}`);
});
await client.close();
