// Messages with an ID: finding, following and cancelling one, outcomes, and the forms that set IDs.

import test from "node:test";
import assert from "node:assert/strict";
import { button, open, row, waitForStatus } from "./browser.js";
import {
  DEAD_LETTER,
  bodies,
  call,
  createQueue,
  fail,
  publish,
  receive,
  reportProgress,
  subscribe,
  succeed,
  tokenFor,
} from "./server.js";

const job = (id, more = {}) => ({ body: "x", id, ...more });

const statusOf = async (queue, id) => (await call("QueueService/GetMessage", { queue, id })).status;

const story = (page) => page.getByRole("region", { name: "Job" });

async function filterBy(page, name, text) {
  await page.getByRole("searchbox", { name }).fill(text);
  await page.keyboard.press("Enter");
}

const inState = (page, state) => story(page).getByText(state, { exact: true }).waitFor();

test("a job is found by its ID, and followed through a failure and its progress to its result", async () => {
  const [queue, id] = ["shop/exports", "2027/week 1?#%"];
  await createQueue(queue);
  await publish(queue, job(id));
  await open(`/queues/${encodeURIComponent(queue)}/jobs`, async (page) => {
    await page.getByRole("searchbox", { name: "Find a job" }).fill(id);
    await page.keyboard.press("Enter");
    await inState(page, "ready");

    const [first] = await receive(queue);
    const nack = { queue, receipts: [first.receipt], reason: "timeout\n  at load", delay: "3600s" };
    await call("QueueService/Nack", nack);
    await inState(page, "retrying");
    assert.equal(await page.getByLabel("Last error").textContent(), nack.reason);

    await call("AdminService/PromoteMessages", { queue, selector: { sequences: [first.sequence] } });
    const [{ receipt }] = await receive(queue);
    await story(page).getByText("A worker is on attempt 2.").waitFor();
    for (const progress of ["10 of 80 rows", "70 of 80 rows"]) {
      await reportProgress(queue, receipt, progress);
      await page.getByLabel("Progress").getByText(progress).waitFor();
    }

    await succeed(queue, receipt, '{"rows":80}');
    await inState(page, "succeeded");
    assert.equal(await page.getByLabel("Result", { exact: true }).textContent(), '{\n  "rows": 80\n}');
    assert.equal(await button(page, "Cancel").count(), 0);
  });
});

test("an unknown ID and an unknown queue are told apart, and a job shows once it exists", async () => {
  await open("/queues/late/jobs/one", async (page) => {
    await page.getByRole("alert").filter({ hasText: "late" }).waitFor();
    await createQueue("late");
    await page.getByText("This queue has no job with this ID.").waitFor();
    await publish("late", job("one"));
    await inState(page, "ready");
  });
});

test("a waiting job is cancelled after confirmation, and a running one is asked to stop", async () => {
  await createQueue("stopped");
  await publish("stopped", job("running"), job("waiting", { delay: "3600s" }));
  await receive("stopped");
  await open("/queues/stopped/jobs/waiting", async (page) => {
    await button(story(page), "Cancel").click();
    await button(page, "Keep it").click();
    await page.getByRole("dialog").waitFor({ state: "hidden" });
    assert.equal((await statusOf("stopped", "waiting")).state, "JOB_STATE_SCHEDULED");
    await button(story(page), "Cancel").click();
    await button(page, "Cancel the job").click();
    await inState(page, "cancelled");

    await page.evaluate(() => (location.hash = "/queues/stopped/jobs/running"));
    await inState(page, "running");
    await button(story(page), "Cancel").click();
    await button(page, "Cancel the job").click();
    await waitForStatus(page, "The job can still succeed.");
    await story(page).getByText("Its worker has been asked to stop.").waitFor();
  });
});

test("outcomes are listed newest first, a page at a time, and lead to their jobs", async () => {
  await createQueue("ended");
  await publish("ended", ...Array.from({ length: 50 }, (_, number) => job(`old-${number}`)));
  const receipts = (await receive("ended", 50)).map(({ receipt }) => receipt);
  await call("QueueService/Ack", { queue: "ended", receipts });
  await fail("ended", "no such mailbox\n  at send", [job("newest")], DEAD_LETTER);
  await open("/queues/ended/jobs", async (page) => {
    await row(page, "newest", "dead", "no such mailbox");
    const ids = page.getByRole("rowheader");
    assert.equal(await ids.first().textContent(), "newest");
    assert.equal(await ids.count(), 50);
    await button(page, "More outcomes").click();
    await ids.nth(50).waitFor();
    await page.getByRole("link", { name: "newest" }).click();
    await story(page).getByText("The queue gave up after 1 attempt.").waitFor();
  });
});

test("a dead letter shows its ID, and leads to the job in its source queue", async () => {
  await createQueue("traced");
  await fail("traced", "timeout", [job("mail-7")], DEAD_LETTER);
  await open("/queues/traced.dead", async (page) => {
    await button(await row(page, "1", "mail-7"), "1").click();
    await page.getByRole("link", { name: "mail-7" }).click();
    await page.getByRole("heading", { name: "Queues / traced / mail-7" }).waitFor();
    await inState(page, "dead");
  });
});

test("a dead job is listed by its kind and a short ID, shows its arguments, and is retried", async () => {
  const id = "0123456789abcdef".repeat(4);
  await createQueue("tasks");
  await fail("tasks", "timeout", [job(id, { kind: "send_invoice", body: "order 7" })], DEAD_LETTER);
  await open("/queues/tasks/jobs", async (page) => {
    await page.getByRole("link", { name: "send_invoice 0123456789abcdef…89abcdef" }).click();
    await inState(page, "dead");
    for (const text of ["send_invoice", "order 7", "started"]) await story(page).getByText(text).waitFor();
    await button(story(page), "Retry").click();
    await inState(page, "ready");
    assert.deepEqual(await bodies("tasks"), ["order 7"]);
  });
});

test("the failures of one kind are deleted, and the others stay", async () => {
  await createQueue("mixed");
  const messages = ["mail", "resize"].map((kind) => ({ kind, body: kind }));
  await fail("mixed", "timeout", messages);
  await open("/queues/mixed/failures", async (page) => {
    await page.getByRole("searchbox", { name: "Exact kind" }).fill("mail");
    await page.keyboard.press("Enter");
    await button(page, "Delete all that match").click();
    await button(page.getByRole("dialog").filter({ hasText: "of the kind “mail”" }), "Delete").click();
    await waitForStatus(page, "Deleted 1 message.");
    assert.deepEqual(await bodies("mixed"), ["resize"]);
  });
});

for (const [verb, done, queue, nack, left] of [
  ["Delete", "Deleted", "sift-delete", undefined, ["mail bob", "resize ada"]],
  ["Promote", "Promoted", "sift-promote", undefined, ["mail ada", "mail bob", "resize ada"]],
  ["Retry", "Retried", "sift-retry", DEAD_LETTER, ["mail ada"]],
]) {
  test(`${verb} acts only on the messages that match the kind and the text`, async () => {
    await createQueue(queue);
    const messages = ["mail ada", "mail bob", "resize ada"].map((body) => ({
      body,
      kind: body.split(" ")[0],
    }));
    await fail(queue, "timeout", messages, nack);
    await open(`/queues/${queue}${nack ? ".dead" : ""}`, async (page) => {
      await row(page, "3", "resize ada");
      await filterBy(page, "Exact kind", "mail");
      await filterBy(page, "Search", "ADA");
      await page
        .getByRole("table")
        .filter({ hasText: "mail ada", hasNotText: /bob|resize/ })
        .waitFor();
      await button(page, `${verb} all that match`).click();
      await button(page.getByRole("dialog", { name: /of the kind “mail”.* contains “ADA”/ }), verb).click();
      await waitForStatus(page, `${done} 1 message.`);
      assert.deepEqual(await bodies(queue), left);
    });
  });
}

test("a search that the server rejects leaves no messages to act on", async () => {
  await createQueue("overlong");
  await publish("overlong", "a");
  await open("/queues/overlong", async (page) => {
    await row(page, "1", "a");
    await filterBy(page, "Search", "x".repeat(257));
    await page.getByRole("alert").filter({ hasText: "256" }).waitFor();
    assert.equal(await button(page, "1").or(button(page, "Delete all that match")).count(), 0);
  });
});

test("outcomes are filtered by kind, text, state and time, beyond the first page", async () => {
  await createQueue("combed");
  await fail("combed", "No Mailbox", [job("a", { kind: "mail" }), job("b", { kind: "sms" })], DEAD_LETTER);
  const newer = Array.from({ length: 60 }, (_, number) => job(`new-${number}`, { kind: "mail" }));
  await fail("combed", "timeout", newer, DEAD_LETTER);
  await open("/queues/combed/jobs", async (page) => {
    await filterBy(page, "Search", "mailbox");
    await row(page, "sms b", "dead");
    await filterBy(page, "Exact kind", "mail");
    await page
      .getByRole("table")
      .filter({ hasText: "mail a", hasNotText: /sms|timeout/ })
      .waitFor();
    await page.getByText("Searched 62 outcomes").waitFor();
    await page.getByRole("combobox", { name: "Outcome" }).selectOption("succeeded");
    await page.getByText("No outcome matches.").waitFor();
    await page.getByRole("combobox", { name: "Outcome" }).selectOption("dead");
    await row(page, "mail a", "dead");
    await page.getByLabel("before").fill("2020-01-01T00:00");
    await page.getByText("Searched 0 outcomes").waitFor();
  });
});

test("a deletion by key spares the keys that only contain it", async () => {
  await createQueue("keyed");
  const keys = ["cust-12", "cust-120", "Cust-12"];
  await publish("keyed", ...keys.map((key) => ({ body: `for ${key}`, fairnessKey: key })));
  await open("/queues/keyed", async (page) => {
    await row(page, "3", "for Cust-12");
    await filterBy(page, "Fairness key", "cust-12");
    await page.getByRole("table").filter({ hasText: "for cust-12", hasNotText: "cust-120" }).waitFor();
    await button(page, "Delete all that match").click();
    await button(page.getByRole("dialog", { name: /with the fairness key “cust-12”/ }), "Delete").click();
    await waitForStatus(page, "Deleted 1 message.");
    assert.deepEqual(await bodies("keyed"), ["for cust-120", "for Cust-12"]);
  });
});

test("a group of failures names its tasks, and its link keeps the filter", async () => {
  await createQueue("named");
  const ofKinds = (...kinds) => kinds.map((kind) => ({ kind, body: "x" }));
  await fail("named", "disk is full", ofKinds("pdf/a", "crop", "crop"));
  await fail("named", "line is busy", ofKinds("fax", "fax", "fax", "fax"));
  await open("/failures", async (page) => {
    await row(page, "disk is full", "crop, pdf/a");
    await row(page, "line is busy", "latest: fax");
    await filterBy(page, "Exact kind", "pdf/a");
    await (await row(page, "disk is full", "pdf/a", "1")).getByRole("link").click();
    await page.locator(".group", { hasText: "1 retrying" }).getByText("pdf/a").waitFor();
  });
});

test("each worker shows its own jobs and their age", async (t) => {
  await createQueue("crewed");
  await publish("crewed", ...[..."abcde"].map((id) => job(id, { kind: "crop" })));
  t.after(await subscribe("crewed", "first", 1));
  await open("/queues/crewed/consumers", async (page) => {
    await row(page, "first", /^crop a for \d/);
    await row(page, "crop a", "first");
    t.after(await subscribe("crewed", "second", 4));
    await page.getByRole("navigation", { name: "Main" }).getByRole("link", { name: "Workers" }).click();
    await row(page, "second", "crewed", /^crop b for .* crop d for .* and 1 more$/);
    await page.getByRole("link", { name: "crop b" }).click();
    await inState(page, "running");
  });
});

test("a token that may only publish sees no outcomes, and not the job of another token", async () => {
  await createQueue("private");
  await publish("private", job("theirs"));
  const scenario = async (page) => {
    await page.getByText("manage permission on a queue can see its jobs").waitFor();
    await page.getByRole("searchbox").fill("theirs");
    await button(page, "Find").click();
    await page.getByRole("alert").filter({ hasText: "theirs" }).waitFor();
    assert.equal(await story(page).count(), 0);
  };
  await open("/queues/private/jobs", scenario, { as: await tokenFor("PUBLISH") });
});

test("a publish with a taken ID says that nothing was stored, and can replace at a date", async () => {
  await createQueue("reminded");
  await publish("reminded", { body: "old", id: "call" });
  await open("/queues/reminded", async (page) => {
    const dialog = page.getByRole("dialog");
    await button(page, "Publish a message").click();
    await dialog.getByRole("textbox", { name: "Body" }).fill("new");
    await dialog.getByRole("textbox", { name: "ID" }).fill("call");
    await button(page, "Publish").click();
    await dialog.getByRole("alert").filter({ hasText: "Nothing was published" }).waitFor();
    assert.deepEqual(await bodies("reminded"), ["old"]);

    const local = `${new Date().getFullYear() + 2}-03-01T09:30`;
    await dialog.getByLabel("Replace").check();
    await dialog.getByLabel("deliver at").fill(local);
    await button(page, "Publish").click();
    await row(page, "2", "call", "scheduled", "new");
    const { readyAt } = await statusOf("reminded", "call");
    assert.equal(Math.round((Date.parse(readyAt) - Date.parse(local)) / 60_000), 0);
  });
});

test("a schedule runs now, skips while a run is unfinished, and keeps its body when edited", async () => {
  await createQueue("synced");
  await open("/queues/synced/schedules", async (page) => {
    const dialog = page.getByRole("dialog");
    await button(page, "Add a schedule").click();
    await dialog.getByLabel("Name", { exact: true }).fill("sync");
    await dialog.getByLabel("Cron expression").fill("0 3 29 2 *");
    await dialog.getByLabel("If the last run is unfinished").selectOption("skip this time");
    await dialog.getByRole("textbox", { name: "Body" }).fill("stock");
    await button(page, "Create").click();
    await button(page, "Run now sync").click();
    await waitForStatus(page, "The schedule sync published message 1 to synced.");
    assert.equal((await statusOf("synced", "schedule:sync")).state, "JOB_STATE_READY");
    await button(page, "Run now sync").click();
    await waitForStatus(page, "Nothing was published");

    await page.getByRole("link", { name: "no overlap" }).waitFor();
    await button(page, "Edit sync").click();
    assert.equal(await dialog.getByLabel("If the last run is unfinished").inputValue(), "skip");
    await dialog.getByLabel("If the last run is unfinished").selectOption("run anyway");
    await button(page, "Change").click();
    await page.getByText("no overlap").waitFor({ state: "hidden" });
    await button(page, "Run now sync").click();
    await waitForStatus(page, "published message 2");
    assert.deepEqual(await bodies("synced"), ["stock", "stock"]);
  });
});

test("the retention of outcomes is changed", async () => {
  await createQueue("retained");
  await open("/queues/retained/settings", async (page) => {
    await page.getByRole("button", { name: "outcome_retention: 3 d" }).click();
    await page.getByRole("dialog").getByRole("textbox").fill("12h");
    await page.keyboard.press("Enter");
    await waitForStatus(page, "outcome_retention of retained is now 12 h.");
  });
});

test("a job's earlier errors are listed with their times, while it retries and once it is dead", async () => {
  const queue = "storied";
  await createQueue(queue);
  await fail(queue, "disk full", [job("export")], { delay: "0s" });
  const failAgain = async (reason, nack) => {
    const [{ receipt }] = await receive(queue);
    await call("QueueService/Nack", { queue, receipts: [receipt], reason, ...nack });
  };
  await failAgain("file exists", { delay: "0s" });
  await open(`/queues/${queue}/jobs/export`, async (page) => {
    const list = page.getByRole("list", { name: "Earlier errors" });
    await list.getByText("disk full").waitFor();
    await failAgain("locked", DEAD_LETTER);
    await inState(page, "dead");
    const check = async () => {
      await list.getByText("file exists").waitFor();
      assert.deepEqual(await list.locator("bdi").allTextContents(), ["disk full", "file exists"]);
      assert.equal(await list.locator("time[datetime]").count(), 2);
    };
    await check();
    await page.getByRole("link", { name: "See the failures" }).click();
    await button(page, "locked").click();
    await check();
    await page.locator(".failure-details").getByRole("link", { name: "storied.dead" }).click();
    await button(page, "1").click();
    await check();
  });
});

test("a job that a worker has put back is shown as waiting for another worker, with the reason", async () => {
  await createQueue("unknown");
  const snooze = { action: "NACK_ACTION_SNOOZE", delay: "3600s" };
  await fail("unknown", "no handler for fax", [job("fax-1", { kind: "fax" })], snooze);
  await open("/queues/unknown", async (page) => {
    await button(page, "1").click();
    await page.getByLabel("Waits for another worker").getByText("no handler for fax").waitFor();
    await page.getByRole("link", { name: "See the failures" }).click();
    await page.getByText("1 error: 1 job waiting for another worker.").waitFor();
    await page.keyboard.press("2");
    await page.getByRole("rowheader", { name: "1 job waiting for another worker" }).getByRole("link").click();
    await page.getByText("waits for another worker", { exact: true }).waitFor();
  });
});
