// Takes the screenshots of the README and of docs/operations/monitoring.md:
// `BBQ_PICTURES=$PWD/docs/images make test-interop ONLY=browser::`.

import { join } from "node:path";
import { browser as executablePath, chromium } from "./packages.js";
import {
  DEAD_LETTER,
  address,
  call,
  createQueue,
  deadLetter,
  fail,
  loginFragment,
  publish,
  receive,
  subscribe,
} from "./server.js";

const directory = process.argv[2];

async function fill() {
  for (const name of ["invoices", "reports", "shop/orders"]) await createQueue(name);
  await createQueue("thumbnails", { leaseDuration: "3600s" });
  await publish(
    "thumbnails",
    ...Array.from({ length: 12 }, (_, at) => ({ body: "cat.png", kind: "resize", id: `photo-${310 + at}` })),
  );
  await receive("thumbnails", 4);
  await publish("reports", "weekly", "monthly");
  await call("AdminService/UpdateQueue", {
    name: "reports",
    settings: { paused: true },
    updateMask: "paused",
  });
  await publish("shop/orders", ...Array.from({ length: 40 }, (_, id) => JSON.stringify({ id })));
  const mail = (name, order) => ({
    kind: "receipt",
    body: JSON.stringify({ to: `${name}@example.org`, template: "receipt", order }),
  });
  const mails = ["ada", "bob", "eve", "joe"].map((name, at) => mail(name, 1041 + at));
  await deadLetter("mails", "mails-failed", "550 no such mailbox", ...mails);
  const timeout =
    "TimeoutError: smtp.example.org did not answer in 30 s\n    at connect (smtp.js:88)\n    at send (mailer.js:41)";
  await fail(
    "mails",
    timeout,
    Array.from({ length: 17 }, (_, at) => mail("kim", 1045 + at)),
  );
  await fail("mails", "KeyError: 'first_name'", [mail("lee", 1062)], DEAD_LETTER);
  for (const [name, cron, timeZone, queue, paused] of [
    ["nightly-invoices", "0 3 * * *", "Europe/Berlin", "invoices"],
    ["sync-stock", "*/5 * * * * *", "UTC", "shop-sync"],
    ["weekly-report", "0 8 * * 1", "America/New_York", "reports", true],
  ]) {
    if (queue === "shop-sync") await createQueue(queue);
    const message = queue === "shop-sync" ? { id: `schedule:${name}` } : {};
    await call("AdminService/CreateSchedule", { name, spec: { cron, timeZone, queue, message, paused } });
  }
}

/** A made-up hour with a short outage, because a real one would take an hour. */
function history() {
  let depth = 0;
  const intervals = Array.from({ length: 360 }, (_, at) => {
    const published = Math.round(1500 + 400 * Math.sin(at / 40) + 300 * Math.random());
    const isDown = at >= 200 && at < 230;
    const acked = isDown ? 0 : Math.min(depth + published, 2700 + Math.round(200 * Math.random()));
    depth += published - acked;
    const startedAt = new Date(Date.now() - (359 - at) * 10_000).toISOString();
    const failed = Math.round((isDown ? 500 : 0) + 30 * Math.random());
    return { startedAt, published, acked, failed, depth };
  });
  return { intervals, interval: "10s" };
}

await fill();
const workers = await Promise.all([
  subscribe("thumbnails", "resizer-1", 3),
  subscribe("thumbnails", "resizer-2", 3),
  subscribe("reports", "reporter-1", 1),
]);
const hour = history();
const browser = await chromium.launch({ executablePath });
for (const colorScheme of ["light", "dark"]) {
  const page = await browser.newPage({ colorScheme, viewport: { width: 1080, height: 510 } });
  await page.route("**/GetStatsHistory", (route) =>
    route.request().postDataJSON().queue ? route.continue() : route.fulfill({ json: hour }),
  );
  const take = (name) => page.screenshot({ path: join(directory, `web-${name}-${colorScheme}.png`) });
  // Generate traffic for the sparklines.
  const publishing = setInterval(
    () => publish("invoices", ...Array(20 + Math.round(60 * Math.random())).fill("x")),
    300,
  );
  const consuming = setInterval(async () => {
    const receipts = ((await receive("invoices", 100)) ?? []).map((delivery) => delivery.receipt);
    if (receipts.length) await call("QueueService/Ack", { queue: "invoices", receipts });
  }, 300);
  await page.goto(`${address}/${await loginFragment()}`);
  await page.waitForFunction(() => document.querySelector("polyline")?.points.length > 12, null, {
    timeout: 60_000,
  });
  await take("queues");
  clearInterval(publishing);
  clearInterval(consuming);
  // The README has no dark picture.
  if (colorScheme === "light") {
    await page.goto(`${address}/#/queues/mails/failures`);
    await page.getByRole("button", { name: "TimeoutError" }).click();
    await page.getByText("smtp.js:88").waitFor();
    await page.setViewportSize({ width: 1080, height: 910 });
    await take("failures");
  }
  await page.close();
}
await browser.close();
await Promise.all(workers.map((disconnect) => disconnect()));
