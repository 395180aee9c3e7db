// The backlog tab: counts by kind and key, and pausing or throttling one of them.

import test from "node:test";
import assert from "node:assert/strict";
import { PHONE, button, open, row, sidewaysScrollers, violations, waitForStatus } from "./browser.js";
import { call, createQueue, publish, receive, subscribe, tokenFor } from "./server.js";

const holdsOf = async (queue) => (await call("AdminService/ListHolds", { queue })).holds ?? [];

const tableOf = (page, name) => page.getByRole("table", { name });

const dialogOf = (page) => page.getByRole("dialog");

test("a kind is paused from its backlog, shows as paused wherever it matters, and is resumed", async () => {
  const queue = "shop";
  await createQueue(queue);
  const mail = (id) => ({ body: "x", id, kind: "mail", fairnessKey: "ada" });
  await publish(queue, mail("first"), mail("second"), { body: "x", kind: "sms" });
  const scenario = async (page) => {
    await row(page, "kind mail", "2", /, first$/);
    await row(page, "kind sms", "1", /, message 3$/);
    await row(page, "fairness key ada", "2");
    await button(page, "Pause kind “mail”").click();
    await button(dialogOf(page), "Pause").click();
    await waitForStatus(page, "The kind “mail” in shop is now paused until resumed.");
    await row(page, "kind mail paused", "2");
    assert.deepEqual(
      (await receive(queue)).map(({ message }) => message.kind),
      ["sms"],
    );
    assert.deepEqual(await violations(page), []);

    await page.getByRole("link", { name: "first" }).first().click();
    await page.getByText("The kind “mail” is paused until resumed.").waitFor();
    await page.keyboard.press("1");
    await page.getByRole("rowheader", { name: "shop partly paused" }).getByRole("link").click();
    await page.getByRole("link", { name: "1 kind or key paused" }).click();

    await button(tableOf(page, "Holds"), "Resume kind “mail”").click();
    await button(dialogOf(page), "Resume").click();
    await page.getByText("No kind or key is paused").waitFor();
    await page.getByRole("link", { name: "1 kind or key paused" }).waitFor({ state: "hidden" });
    assert.equal((await receive(queue)).length, 2);
  };
  await open(`/queues/${queue}/backlog`, scenario, { as: await tokenFor("MANAGE", queue) });
});

test("a typed key is paused for a time, and its rate is set and removed without ending the pause", async () => {
  await createQueue("typed");
  await open("/queues/typed/backlog", async (page) => {
    await button(page, "Pause a kind or key").click();
    await page.getByLabel("Select by").selectOption("fairness key");
    await page.getByRole("textbox", { name: "Name" }).fill("cust-12 ");
    await page.getByLabel("Duration").fill("soon");
    await page.keyboard.press("Enter");
    await dialogOf(page).getByText('"soon" is not a duration').waitFor();
    await page.getByLabel("Duration").fill("2h");
    await page.keyboard.press("Enter");
    await waitForStatus(page, "The fairness key “cust-12” in typed is now paused until");
    const [paused] = await holdsOf("typed");
    assert.equal(Math.round((Date.parse(paused.pausedUntil) - Date.parse(paused.pausedAt)) / 60_000), 120);

    await button(page, "Throttle fairness key “cust-12”").click();
    await page.getByRole("textbox", { name: "Rate" }).fill("10/90s");
    await page.getByRole("textbox", { name: "Burst" }).fill("3");
    await page.keyboard.press("Enter");
    await row(page, "fairness key cust-12", /^paused until .*, and throttled to 10 per 1 min 30 s, burst 3$/);

    await button(page, "Throttle fairness key “cust-12”").click();
    await button(dialogOf(page), "Throttle").click();
    await waitForStatus(page, "was already");

    await button(page, "Stop throttling fairness key “cust-12”").click();
    await button(dialogOf(page), "Stop throttling").click();
    await button(page, "Stop throttling fairness key “cust-12”").waitFor({ state: "hidden" });
    const [hold] = await holdsOf("typed");
    assert.equal(hold.rateLimit, undefined);
    assert.ok(hold.pausedUntil);
  });
});

test("a queue whose messages are held leads to its backlog, where long names stay text and fit a phone", async (t) => {
  const [queue, kind] = ["held", `<img src=x>${"W".repeat(100)}`];
  await createQueue(queue);
  await call("AdminService/UpdateHold", { queue, kind, paused: true, rateLimit: { messages: 5 } });
  await publish(queue, { body: "x", kind });
  t.after(await subscribe(queue, "idle"));
  await open(`/queues/${queue}`, async (page) => {
    await page.setViewportSize(PHONE);
    await page.getByRole("link", { name: "See the backlog" }).click();
    await tableOf(page, "Backlogs").getByText(kind).waitFor();
    await button(tableOf(page, "Holds"), `Resume kind “${kind}”`).click();
    await dialogOf(page).waitFor();
    assert.equal(await page.locator("img").count(), 0);
    assert.deepEqual(await sidewaysScrollers(page), []);
  });
});

test("an ordered queue shows the backlogs of its keys, and offers no hold", async () => {
  await createQueue("ordered", { ordering: "ORDERING_BY_KEY" });
  await publish("ordered", { body: "x", kind: "mail", orderingKey: "ada" });
  await open("/queues/ordered/backlog", async (page) => {
    await row(page, "ordering key ada", "1");
    assert.equal(await page.getByRole("button", { name: /^(Pause|Throttle) / }).count(), 0);
  });
});

test("the counts of a large queue are marked as estimates", async () => {
  await createQueue("flooded");
  const batch = Array.from({ length: 1000 }, () => ({ body: "x", kind: "mail" }));
  for (let batches = 0; batches < 17; batches++) await publish("flooded", ...batch);
  await open("/queues/flooded/backlog", async (page) => {
    await row(page, "kind mail", /^~1\d,\d{3}$/);
    await page.getByText("~ marks an estimate from samples.").waitFor();
  });
});
