// The queue list: statistics, filtering and sorting.

import test from "node:test";
import assert from "node:assert/strict";
import { open, row } from "./browser.js";
import { createQueue, deadLetter, publish, receive } from "./server.js";

const names = (page) => page.locator("tr[data-row] th").allTextContents();

test("the list shows each queue's counts, and flags ready messages without a consumer", async () => {
  await createQueue("list-idle");
  await createQueue("list-busy");
  await publish("list-busy", "a", "b", "c", { body: "later", delay: "3600s" });
  await receive("list-busy", 1);
  await open("/queues", async (page) => {
    // ready, leased, scheduled
    const busy = await row(page, "list-busy", "2", "1");
    await busy.getByTitle("Messages are ready, but no consumer is connected").waitFor();
    await busy.getByText(/^\d+ s$/).waitFor();
    const idle = await row(page, "list-idle", "0");
    assert.equal(await idle.locator(".alarm").count(), 0);
  });
});

test("typing filters by name, and a click on a header sorts", async () => {
  for (const [name, count] of [
    ["ranked-a", 1],
    ["ranked-b", 3],
    ["ranked-c", 2],
  ]) {
    await createQueue(name);
    await publish(name, ...Array(count).fill("x"));
  }
  await open("/queues", async (page) => {
    await page.getByRole("searchbox").fill("NKED-");
    await page.getByRole("table", { name: "3 queues", exact: true }).waitFor();
    await row(page, "ranked-c", "2");
    assert.deepEqual(await names(page), ["ranked-a", "ranked-b", "ranked-c"]);
    await page.getByRole("button", { name: "ready" }).click();
    await page
      .getByRole("columnheader", { name: "ready" })
      .and(page.locator("[aria-sort=descending]"))
      .waitFor();
    assert.deepEqual(await names(page), ["ranked-b", "ranked-c", "ranked-a"]);
  });
});

test("a queue's dead letters are one click away", async () => {
  await deadLetter("letters", "letters-failed", "no such address", "to ada");
  await open("/queues", async (page) => {
    const letters = await row(page, "letters");
    await letters.getByTitle("in letters-failed").click();
    await page.getByRole("heading", { name: "letters-failed" }).waitFor();
    await page.getByRole("cell", { name: "no such address" }).waitFor();
  });
});
