// Messages are retried, deleted and promoted, by mouse and by keyboard.

import test from "node:test";
import assert from "node:assert/strict";
import { button, open, row, viewOpened, waitForStatus } from "./browser.js";
import { bodies, call, createQueue, deadLetter, publish } from "./server.js";

test("a queue and each of its messages explain why they are not delivered", async () => {
  await createQueue("explained");
  await publish("explained", "now", { body: "later", delay: "3600s" });
  await open("/queues/explained", async (page) => {
    await page.getByText("Queue explained has no consumers.").waitFor();
    await button(page, "2").click();
    await page
      .getByRole("region", { name: "Message" })
      .getByText("Message 2 is delayed for another")
      .waitFor();
  });
});

test("dead letters show their reason, and a retry returns them to their source", async () => {
  const reason = "no such address\n  at send (mail.js:7)";
  await deadLetter("mails", "mails-failed", reason, "ada", "bob", "eve");
  await open("/queues/mails-failed", async (page) => {
    await button(page, "1").click();
    await page.getByText("Dead-lettered in mails after 1 attempt: no such address").waitFor();
    assert.equal(await page.getByText("mail.js:7").count(), 1, "only the details have the stack trace");
    assert.equal(await page.getByLabel("Last failure").textContent(), reason);
    await button(page, "Retry").click();
    await waitForStatus(page, "Retried 1 message.");
    assert.deepEqual(await bodies("mails"), ["ada"]);
    await button(page, "Retry all").click();
    await button(page.getByRole("dialog", { name: "Retry all messages?" }), "Retry").click();
    await waitForStatus(page, "Retried 2 messages.");
    assert.deepEqual(await bodies("mails"), ["ada", "bob", "eve"]);
  });
});

test("the selected messages are deleted, and those that match a filter", async () => {
  await createQueue("sorted-out");
  const of = (kind) => ({ body: kind, attributes: { kind } });
  await publish("sorted-out", of("a"), of("a"), of("b"), of("b"), of("c"), of("b"));
  await open("/queues/sorted-out", async (page) => {
    for (const number of [1, 5]) await page.getByLabel(`Select message ${number}`).check();
    await button(page, "Delete 2 selected").click();
    await button(page.getByRole("dialog"), "Delete").click();
    await waitForStatus(page, "Deleted 2 messages.");
    assert.deepEqual(await bodies("sorted-out"), ["a", "b", "b", "b"]);
    await page.getByRole("searchbox", { name: "attributes" }).fill("kind=b");
    await page.keyboard.press("Enter");
    await button(page, "Delete all that match").click();
    await button(page.getByRole("dialog", { name: "Delete all messages with kind=b?" }), "Delete").click();
    // The counts differ, because the first notice stays until the next render.
    await waitForStatus(page, "Deleted 3 messages.");
    assert.deepEqual(await bodies("sorted-out"), ["a"]);
  });
});

test("a scheduled message is promoted", async () => {
  await createQueue("early");
  const later = (body) => ({ body, delay: "3600s" });
  await publish("early", later("a"), later("b"), later("c"));
  const ready = async () =>
    Number((await call("AdminService/GetQueue", { name: "early" })).queue.stats.ready ?? 0);
  await open("/queues/early", async (page) => {
    await button(page, "2").click();
    await button(page, "Promote").click();
    await waitForStatus(page, "Promoted 1 message.");
    assert.equal(await ready(), 1);
    await button(page, "Promote all").click();
    const dialog = page.getByRole("dialog", { name: "Promote all scheduled and retrying messages?" });
    await button(dialog, "Promote").click();
    await waitForStatus(page, "Promoted 2 messages.");
    assert.equal(await ready(), 3);
  });
});

test("the keyboard suffices to find a queue, open a message and retry it", async () => {
  await deadLetter("typed", "typed-failed", "timeout", "one", "two");
  await open("/queues", async (page) => {
    const press = async (...keys) => {
      for (const key of keys) await page.keyboard.press(key);
    };
    await row(page, "typed-failed", "2");
    await press("/");
    await page.keyboard.type("typed-f");
    await page.getByRole("table", { name: "1 queue", exact: true }).waitFor();
    await press("ArrowDown", "Enter");
    await page.getByRole("heading", { name: "typed-failed" }).waitFor();
    await viewOpened(page);
    await row(page, "2", "timeout");
    await press("ArrowDown", "ArrowDown");
    await page.getByRole("heading", { name: "Message 2" }).waitFor();
    await press("x", "r");
    await waitForStatus(page, "Retried 1 message.");
    assert.deepEqual(await bodies("typed"), ["two"]);
    await press("?");
    await page.getByRole("dialog", { name: "Keys" }).getByText("pause or resume").waitFor();
    await press("Escape", "Escape");
    await page.getByRole("heading", { name: "Queues", exact: true }).waitFor();
  });
});
