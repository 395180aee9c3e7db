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
    work(name, concurrency, handle) {
      void client.work(name, (job) => handle(job.text()), concurrency ? { concurrency } : {});
    },
  };
}
