import { Client } from "bbq-client";

const DAY_MS = 24 * 60 * 60 * 1_000;

async function remindAt(client: Client, visit: string, time: Date) {
  await client.publish("reminders", { body: "See you soon", id: visit, deliverAt: time, replace: true });
}

const client = await Client.connect();
await client.ensureQueue("reminders");
const now = Date.now();

for (const days of [7, 14]) {
  await remindAt(client, "visit-12", new Date(now + days * DAY_MS));
  const { state, readyAt } = await client.getMessage("reminders", "visit-12");
  if (readyAt) console.log(`${state}, due in ${Math.round((readyAt.getTime() - now) / DAY_MS)} days`);
}

console.log((await client.cancelMessage("reminders", "visit-12")).result);
await client.close();
