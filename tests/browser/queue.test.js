// The view of one queue: message bodies, failures, workers, schedules, the chart, settings and actions.

import test from "node:test";
import assert from "node:assert/strict";
import { PHONE, button, open, row, waitForStatus } from "./browser.js";
import {
  DEAD_LETTER,
  bodies,
  call,
  createQueue,
  deadLetter,
  fail,
  publish,
  receive,
  subscribe,
  tokenFor,
} from "./server.js";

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
    const held = await row(page, "message 1", "resizer-3", "when the lease ends");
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
    await button(page, "Pause").waitFor();
    assert.equal(await button(page, "Delete all messages").count(), 0);
    await page.getByRole("link", { name: "Settings" }).click();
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

test("a dead letter is not shown as ready, and links to its queue and back", async () => {
  await deadLetter("linked", "linked-failed", "timeout", "a");
  await open("/queues/linked", async (page) => {
    await page.getByRole("link", { name: "1 in linked-failed" }).click();
    await row(page, "1", "dead letter", "timeout");
    await page.getByText("holds the dead letters of").getByRole("link", { name: "linked" }).click();
    await page.getByRole("heading", { name: "Queues / linked", exact: true }).waitFor();
  });
});

test("a failing queue opens with one sentence and a button, and has the details on request", async () => {
  await createQueue("ailing");
  await fail("ailing", "timeout", ["a", "b"]);
  await fail("ailing", "no such mailbox", ["c"], DEAD_LETTER);
  await open("/queues/ailing", async (page) => {
    await page.getByText("2 messages wait for a retry, and 1 message has failed for good.").waitFor();
    await button(page, "Details").waitFor();
    assert.doesNotMatch(await page.getByRole("main").innerText(), /bbq |\dT\d/);
    await button(page, "Details").click();
    await page.getByText("bbq message promote").waitFor();
    await page.getByRole("link", { name: "See the failures" }).click();
    await page.getByRole("button", { name: "no such mailbox" }).waitFor();
  });
});

test("on a phone, the first failure is on the first screen", async () => {
  await createQueue("pocket");
  await fail("pocket", "line is busy", ["a"]);
  await fail("pocket", "line is busy", ["b"], DEAD_LETTER);
  for (const path of ["/failures", "/queues/pocket/failures"]) {
    await open(path, async (page) => {
      await page.setViewportSize(PHONE);
      await page.getByText("line is busy").first().waitFor();
      const { y, height } = await page.locator("[data-open]").first().boundingBox();
      assert.ok(y + height < PHONE.height, `${path}: the first failure ends at ${y + height} px`);
    });
  }
});

test("failures are grouped by error, searched, retried, and deleted only after confirmation", async () => {
  await createQueue("failing");
  const trace = "timeout after 30 s\n  at send (mail.js:7)";
  await fail("failing", trace, ["ada", "bob"]);
  await fail("failing", "no such mailbox", ["eve", "joe"], DEAD_LETTER);
  await open("/queues/failing/failures", async (page) => {
    const group = (text) => page.locator("[data-group]").filter({ hasText: text });
    await group("no such mailbox").getByText("2 dead").waitFor();
    await group("2 retrying").getByRole("button", { name: "timeout after" }).click();
    assert.equal(await page.getByLabel("Error", { exact: true }).textContent(), trace);
    await group("timeout").getByText("resizer-3").waitFor();

    await page.getByRole("searchbox", { name: "Search" }).fill("EVE");
    await page.keyboard.press("Enter");
    await group("timeout").waitFor({ state: "hidden" });
    await button(group("no such mailbox"), "Delete").click();
    await button(page.getByRole("dialog", { name: "Delete 1 failed message?" }), "Delete").click();
    await waitForStatus(page, "Deleted 1 message.");

    await page.getByRole("searchbox", { name: "Search" }).fill("");
    await group("timeout").waitFor();
    await group("no such mailbox").getByRole("button", { name: "no such mailbox" }).press("r");
    await button(page.getByRole("dialog", { name: "Retry the failed messages?" }), "Retry").click();
    await waitForStatus(page, "Retried 1 message.");
    assert.deepEqual(await bodies("failing"), ["ada", "bob", "joe"]);
  });
});

test("busy and idle workers are listed, for their queue and overall", async (t) => {
  await createQueue("staffed");
  await publish("staffed", "a", "b");
  t.after(await subscribe("staffed", "busy-1"));
  await open("/queues/staffed/consumers", async (page) => {
    await row(page, "busy-1", /^message 1 for .* message 2 for /);
    t.after(await subscribe("staffed", "idle-1"));
    await page.getByRole("navigation", { name: "Main" }).getByRole("link", { name: "Workers" }).click();
    await row(page, "idle-1", "staffed", "idle");
  });
});

test("the chart shows what happened before the page opened", async () => {
  await createQueue("charted");
  await fail("charted", "timeout", ["a"]);
  await publish("charted", "b", "c");
  await open("/queues/charted", async (page) => {
    const chart = page.getByRole("region", { name: "The last hour" });
    for (const text of ["published 3", "acked 0", "failed 1", "depth 3"])
      await chart.getByText(text, { exact: true }).waitFor();
  });
});

test("a schedule is previewed, created, paused, resumed and deleted", async () => {
  await createQueue("timed");
  const schedules = async () =>
    (await call("AdminService/ListSchedules", { queue: "timed" })).schedules ?? [];
  await open("/queues/timed/schedules", async (page) => {
    await button(page, "Add a schedule").click();
    const dialog = page.getByRole("dialog");
    await dialog.getByLabel("Name", { exact: true }).fill("yearly");
    await dialog.getByLabel("Time zone").fill("Europe/Berlin");
    await dialog.getByLabel("Cron expression").fill("0 3 1 1 *");
    await dialog.getByText(/Next runs: \d+-01-01 03:00/).waitFor();
    assert.deepEqual(await schedules(), []);
    await button(page, "Create").click();
    await (await row(page, "yearly")).getByText("-01-01 03:00").waitFor();
    await button(page, "Pause yearly").click();
    await row(page, "yearly", "paused");
    await button(page, "Resume yearly").click();
    await waitForStatus(page, "yearly runs again");
    await button(page, "Delete yearly").click();
    await button(dialog, "Delete").click();
    await waitForStatus(page, "Deleted the schedule yearly.");
    assert.deepEqual(await schedules(), []);
  });
});

test("a rate limit is set, a fairness key is published, and an open circuit is shown", async () => {
  await createQueue("guarded", { circuitBreaker: { failures: 2 } });
  await fail("guarded", "connection refused", ["a", "b"]);
  await open("/queues/guarded/settings", async (page) => {
    await waitForStatus(page, "The circuit is open.");
    await page.getByRole("button", { name: "rate_limit: no limit" }).click();
    await page.getByRole("textbox", { name: "Rate", exact: true }).fill("10/15m");
    await page.getByRole("textbox", { name: "Burst" }).fill("3");
    await page.keyboard.press("Enter");
    await waitForStatus(page, "rate_limit of guarded is now 10 per 15 min, burst 3.");
    await button(page, "Publish a message").click();
    await page.getByRole("textbox", { name: "Fairness key" }).fill("tenant-7");
    await button(page, "Publish").click();
    await page.getByRole("link", { name: "Messages" }).click();
    await row(page, "3", "tenant-7");
  });
});

test("the rate for each key is set and removed", async () => {
  await createQueue("metered");
  await open("/queues/metered/settings", async (page) => {
    for (const [before, input, after] of [
      ["no limit", "10/s", "10 per s"],
      ["10 per s", "", "no limit"],
    ]) {
      await page.getByRole("button", { name: `rate_limit_per_key: ${before}` }).click();
      await page.getByRole("textbox", { name: "Rate", exact: true }).fill(input);
      await page.keyboard.press("Enter");
      await waitForStatus(page, `rate_limit_per_key of metered is now ${after}.`);
    }
  });
});

test("a token that may not manage is told why it sees no failures, workers or schedules", async () => {
  await createQueue("watched");
  const scenario = async (page) => {
    for (const name of ["Failures", "Workers", "Schedules"]) {
      await page.getByRole("navigation", { name: "About this queue" }).getByRole("link", { name }).click();
      await page.getByText(`manage permission on a queue can see its ${name.toLowerCase()}`).waitFor();
    }
    await page.getByText("depth 0", { exact: true }).waitFor();
  };
  await open("/queues/watched", scenario, { as: await tokenFor("PUBLISH") });
});
