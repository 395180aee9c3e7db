// Takes the screenshots of docs/web.md: `make pictures`.

import { join } from "node:path";
import { browser as executablePath, chromium } from "./packages.js";
import { address, call, createQueue, deadLetter, loginFragment, publish, receive } from "./server.js";

const directory = process.argv[2];

async function fill() {
  for (const name of ["invoices", "reports", "shop/orders"]) await createQueue(name);
  await createQueue("thumbnails");
  await publish("thumbnails", ...Array(12).fill("cat.png"));
  await receive("thumbnails", 4);
  await publish("reports", "weekly", "monthly");
  await call("AdminService/UpdateQueue", {
    name: "reports",
    settings: { paused: true },
    updateMask: "paused",
  });
  await publish("shop/orders", ...Array.from({ length: 40 }, (_, id) => JSON.stringify({ id })));
  const mail = (name, order) => JSON.stringify({ to: `${name}@example.org`, template: "receipt", order });
  const mails = ["ada", "bob", "eve", "joe"].map((name, at) => mail(name, 1041 + at));
  await deadLetter("mails", "mails-failed", "550 no such mailbox", ...mails);
}

await fill();
const browser = await chromium.launch({ executablePath });
for (const colorScheme of ["light", "dark"]) {
  const page = await browser.newPage({ colorScheme, viewport: { width: 1080, height: 400 } });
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
  await page.screenshot({ path: join(directory, `web-queues-${colorScheme}.png`) });
  clearInterval(publishing);
  clearInterval(consuming);
  await page.goto(`${address}/#/queues/mails-failed`);
  await page.getByRole("button", { name: "2", exact: true }).click();
  await page.setViewportSize({ width: 1080, height: 520 });
  await page.getByText("Dead-lettered in").waitFor();
  await page.screenshot({ path: join(directory, `web-message-${colorScheme}.png`) });
}
await browser.close();
