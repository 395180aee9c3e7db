// The view of one queue: message bodies, leases, settings and actions.

import test from "node:test";
import assert from "node:assert/strict";
import { button, open, row, waitForStatus } from "./browser.js";
import { bodies, call, createQueue, publish, receive } from "./server.js";

test("a message's body is shown as JSON, text and hex, and numbers stay exact", async () => {
  await createQueue("bodies");
  await publish("bodies", { body: '{"id":9007199254740993,"tags":[]}', attributes: { kind: "order" } });
  await open("/queues/bodies", async (page) => {
    await button(page, "1").click();
    const body = page.getByLabel("Body", { exact: true });
    // The page renders shortly after the click.
    const shows = (text) => body.filter({ hasText: text }).waitFor();
    assert.equal(await body.textContent(), '{\n  "id": 9007199254740993,\n  "tags": []\n}');
    await button(page, "Text").click();
    await shows('{"id":');
    assert.equal(await body.textContent(), '{"id":9007199254740993,"tags":[]}');
    await button(page, "Hex").click();
    await shows("000000");
    assert.match(await body.textContent(), /^000000 {2}7b 22 69 64 22 3a .*{"id":900719925/);
    await page.getByRole("definition").filter({ hasText: "order" }).waitFor();
  });
});

test("a lease shows who holds the message", async () => {
  await createQueue("held");
  await publish("held", "a");
  await receive("held");
  await open("/queues/held/consumers", async (page) => {
    const held = await row(page, "1", "resizer-3", "when the lease ends");
    await held.getByText("127.0.0.1").waitFor();
  });
});

test("a queue is paused and resumed", async () => {
  await createQueue("halted");
  const isPaused = async () =>
    (await call("AdminService/GetQueue", { name: "halted" })).queue.settings.paused ?? false;
  await open("/queues/halted", async (page) => {
    await button(page, "Pause").click();
    await waitForStatus(page, "halted is paused");
    assert.equal(await isPaused(), true);
    await button(page, "Resume").click();
    await waitForStatus(page, "halted delivers again");
    assert.equal(await isPaused(), false);
  });
});

test("a setting is changed, and a value that the server rejects is explained", async () => {
  await createQueue("tuned", { leaseDuration: "90s" });
  await open("/queues/tuned/settings", async (page) => {
    await page.getByRole("button", { name: "lease_duration: 1 min 30 s. Change" }).click();
    const field = page.getByRole("dialog").getByRole("textbox");
    assert.equal(await field.inputValue(), "1 min 30 s");
    await field.fill("2d");
    await page.keyboard.press("Enter");
    await page.getByRole("dialog").getByRole("alert").filter({ hasText: "lease_duration" }).waitFor();
    await field.fill("1h 30m");
    await page.keyboard.press("Enter");
    await waitForStatus(page, "lease_duration of tuned is now 1 h 30 min.");
    const { queue } = await call("AdminService/GetQueue", { name: "tuned" });
    assert.equal(queue.settings.leaseDuration, "5400s");
  });
});

test("a test message is published, and a rejected one shows the error", async () => {
  await createQueue("tried", { maxMessages: "1" });
  await open("/queues/tried", async (page) => {
    await button(page, "Publish a message").click();
    await page.getByRole("textbox", { name: "Body" }).fill("héllo");
    await page.getByRole("textbox", { name: "Attributes" }).fill("kind=test\nregion = eu");
    await button(page, "Publish").click();
    await waitForStatus(page, "Published message 1.");
    const { messages } = await call("AdminService/PeekMessages", { queue: "tried" });
    assert.deepEqual(messages[0].message.attributes, { kind: "test", region: "eu" });
    assert.deepEqual(await bodies("tried"), ["héllo"]);
    await button(page, "Publish a message").click();
    await button(page, "Publish").click();
    await page.getByRole("dialog").getByRole("alert").filter({ hasText: "max_messages" }).waitFor();
  });
});

test("all messages are deleted only after confirmation", async () => {
  await createQueue("purged");
  await publish("purged", "a", "b");
  await open("/queues/purged", async (page) => {
    await button(page, "Delete all messages").click();
    await page.getByRole("dialog").getByText("2 messages will be deleted permanently.").waitFor();
    await page.keyboard.press("Escape");
    await page.getByRole("dialog").waitFor({ state: "hidden" });
    assert.deepEqual(await bodies("purged"), ["a", "b"]);
    await button(page, "Delete all messages").click();
    await button(page, "Delete all").click();
    await waitForStatus(page, "Deleted 2 messages.");
    assert.deepEqual(await bodies("purged"), []);
  });
});
