import { Tasks } from "bbq-client";

const tasks = new Tasks({ queue: "shop" });
const reindex = tasks.task("reindex", async (_document: number) => {});

async function onEdit(document: number, nowMs: number) {
  const end = (Math.floor(nowMs / 60_000) + 1) * 60;
  const deliverAt = new Date((end + 5) * 1_000); // The 5 s allow for clocks that differ.
  const job = await reindex.using({ id: `reindex-${document}-${end}`, deliverAt }).enqueue(document);
  return job.duplicate ? "shared" : "new";
}

const now = Date.now();
console.log(await onEdit(7, now), await onEdit(7, now), await onEdit(7, now + 60_000));
await tasks.close();
