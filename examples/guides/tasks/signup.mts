// Enqueues jobs for the worker of worker.mts.

import { welcome } from "./mails.mjs";

const job = await welcome.enqueue(7); // The job is now on disk. A web request would end here.
console.log(await job.result({ timeoutMs: 60_000 }));

const later = await welcome.using({ delayMs: 3_600_000 }).enqueue(8);
console.log((await later.status()).state);
console.log((await later.cancel()).result);
