// More queues than the live report covers (1,000), or than the list of workers reads leases of (20).

import test from "node:test";
import assert from "node:assert/strict";
import { button, open, row } from "./browser.js";
import { createQueue, fail, publish, subscribe } from "./server.js";

const COUNT = 1200;
const name = (number) => `tenant-${String(number).padStart(4, "0")}`;

test("only the visible rows of many queues are rendered, and all can be found", async () => {
  const numbers = Array.from({ length: COUNT }, (_, number) => number);
  const create = async () => {
    for (let number = numbers.pop(); number !== undefined; number = numbers.pop())
      await createQueue(name(number));
  };
  await Promise.all(Array.from({ length: 16 }, create));
  await publish(name(1150), "a", "b");
  await fail(name(1180), "timeout", ["a"]);
  await open("/queues", async (page) => {
    await row(page, name(0), "0");
    assert.equal(await button(page, "Failing 0").count(), 0);
    await button(page, "Failing 1").waitFor();
    assert.ok((await page.getByRole("row").count()) < 60);
    const filter = page.getByRole("searchbox");
    await filter.fill("tenant-115");
    await row(page, name(1150), "2");
    await filter.fill("ant-1199");
    await row(page, name(1199), "0");
    await filter.fill("");
    await page.getByRole("button", { name: "ready" }).click();
    await page.locator("[aria-sort=descending]").waitFor();
    await page.getByRole("table", { name: "1,200 queues" }).waitFor();
    assert.equal(await page.locator("tr[data-row] th").first().textContent(), name(1150));
    await page.locator(".frame").evaluate((frame) => frame.scrollTo(0, frame.scrollHeight));
    await row(page, name(1199), "0");
    assert.ok((await page.getByRole("row").count()) < 60);
  });
});

test("jobs are read for 20 queues, and the filter reaches the others", async (t) => {
  for (let number = 0; number < 21; number++) {
    await createQueue(name(number));
    await publish(name(number), { body: "x", kind: "crop", id: `photo-${number}` });
    t.after(await subscribe(name(number), `worker-${number}`));
  }
  await open("/workers", async (page) => {
    await row(page, "worker-19", /^crop photo-19 for/);
    await row(page, "worker-20", "1 message");
    await page.getByRole("searchbox").fill("worker-20");
    await row(page, "worker-20", /^crop photo-20 for/);
  });
});
