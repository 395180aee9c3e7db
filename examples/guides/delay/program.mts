import { Tasks } from "bbq-client";

const tasks = new Tasks({ queue: "shop" });
const notify = tasks.task("notify", async (text: string) => `sent: ${text}`);
// In production, the worker is a process of its own that awaits tasks.work.
const worker = tasks.work();

const newYear = new Date(Date.UTC(new Date().getUTCFullYear() + 1, 0, 1, 9, 0));
const greeting = await notify.using({ deliverAt: newYear }).enqueue("Happy New Year");
const tea = await notify.using({ delayMs: 2_000 }).enqueue("Your tea is ready");

console.log(await tea.result());
console.log("greeting:", (await greeting.status()).state);
await tasks.close();
await worker;
