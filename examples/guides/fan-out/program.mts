import { Permanent, Snooze, Tasks } from "bbq-client";

const tasks = new Tasks({ queue: "shop" });

const countWords = tasks.task("count_words", async (text: string) => text.match(/\S+/g)?.length ?? 0);

const addUp = tasks.task("add_up", async (partIds: string[]) => {
  let total = 0;
  for (const part of partIds.map((id) => countWords.job(id))) {
    const status = await part.status();
    if (!status.finished) throw new Snooze(1_000);
    if (status.state !== "succeeded") throw new Permanent(`${part.id} has ended as ${status.state}`);
    total += await part.result();
  }
  return total;
});

// In production, the worker is a process of its own that awaits tasks.work.
const worker = tasks.work();

const chapters = ["It was a dark night", "Nothing happened", "The sun came up"];
const parts = chapters.map((text) => countWords.message(text));
const book = addUp.message(parts.map((part) => part.id));
await tasks.client.publishAll("shop", [...parts, book]);
console.log(`${await addUp.job(book.id).result()} words in ${chapters.length} chapters`);
await tasks.close();
await worker;
