// BBQ's TypeScript client with its default settings.

import { Client } from "bbq-client";

export async function connect(profile) {
  const client = await Client.connect(profile);
  const created = new Set();
  return {
    async open(name) {
      if (!created.has(name)) await client.ensureQueue(name);
      created.add(name);
      return {
        publish: (body) => client.publish(name, body),
        fill: (bodies) => client.publishAll(name, bodies),
        async count() {
          const { ready, scheduled, retrying, leased } = (await client.admin.getQueue({ name })).queue.stats;
          return Number(ready + scheduled + retrying + leased);
        },
      };
    },
    async echo(name, concurrency) {
      await client.ensureQueue(name);
      void client.work(name, (job) => job.text(), { concurrency });
    },
    caller: (name) => async (id, body) => {
      await client.publish(name, { body, id });
      return Buffer.from((await client.waitForMessage(name, id)).result).toString();
    },
    work(name, concurrency, handle) {
      void client.work(name, (job) => handle(job.text()), concurrency ? { concurrency } : {});
    },
  };
}
