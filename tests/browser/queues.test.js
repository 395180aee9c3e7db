// The queue list: statistics, filtering and sorting; and the failures of all queues.

import test from "node:test";
import assert from "node:assert/strict";
import { button, open, row } from "./browser.js";
import { DEAD_LETTER, createQueue, deadLetter, fail, publish, receive } from "./server.js";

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
    const letters = await row(page, "letters failing");
    await letters.getByTitle("in letters-failed").click();
    await page.getByRole("heading", { name: "letters-failed" }).waitFor();
    await page.getByRole("cell", { name: "no such address" }).waitFor();
  });
});

test("a failing queue is marked, and its .dead queue has no row unless it is asked for", async () => {
  for (const name of ["fold-dead", "fold-fine", "fold-retrying", "fold-orphan.dead"]) await createQueue(name);
  await fail("fold-dead", "no such address", ["a", "b"], DEAD_LETTER);
  await fail("fold-retrying", "timeout", ["a"]);
  await open("/queues", async (page) => {
    const shows = async (caption, expected) => {
      await page.getByRole("table", { name: caption, exact: true }).waitFor();
      assert.deepEqual(await page.locator("tr[data-row] th a").allTextContents(), expected);
    };
    await page.getByRole("searchbox").fill("fold-dead.");
    await shows("1 queue", ["fold-dead.dead"]);
    await page.getByRole("searchbox").fill("fold-");
    await shows("4 queues", ["fold-dead", "fold-fine", "fold-orphan.dead", "fold-retrying"]);
    await button(page, "Failing 2").click();
    await shows("2 queues", ["fold-dead", "fold-retrying"]);
    await (await row(page, "fold-dead failing", "2")).getByTitle("in fold-dead.dead").click();
    await page.getByRole("button", { name: "no such address" }).waitFor();
  });
});

test("the failures of all queues are listed once each, and lead to their group", async () => {
  for (const name of ["all-mails", "all-reports", "all-due"]) await createQueue(name);
  await fail("all-mails", "mailbox is full\n  at send", ["a", "b"], DEAD_LETTER);
  await fail("all-reports", "database is down", ["a", "b", "c"]);
  await fail("all-due", "backoff is over", ["a"], { delay: "0s" });
  await open("/failures", async (page) => {
    await row(page, "mailbox is full", "all-mails", "2");
    await row(page, "database is down", "all-reports", "3");
    await row(page, "backoff is over", "all-due", "1");
    await page.getByRole("link", { name: "mailbox is full" }).click();
    assert.equal(await page.getByLabel("Error", { exact: true }).textContent(), "mailbox is full\n  at send");
  });
});
