// The page shows what is true, to the token that may see it, on any screen.

import test from "node:test";
import assert from "node:assert/strict";
import { PHONE, button, open, row, sidewaysScrollers, viewOpened } from "./browser.js";
import { DEAD_LETTER, call, createQueue, fail, publish, subscribe, tokenFor } from "./server.js";

async function visit(page, path, text) {
  await page.evaluate((path) => (location.hash = path), path);
  await viewOpened(page);
  if (text) await page.getByRole("main").getByText(text).first().waitFor();
}

test("the next token sees nothing of the last one's data", async () => {
  await createQueue("secret");
  await fail("secret", "secret error", ["a"]);
  await call("AdminService/CreateSchedule", { name: "secret", spec: { cron: "@yearly", queue: "secret" } });
  const next = await tokenFor("MANAGE", "other");
  await open("/queues", async (page) => {
    const paths = ["/failures", "/schedules", "/queues"];
    for (const path of paths) await visit(page, path, "secret");
    await button(page, "Log out").click();
    // The new token's own data never arrives.
    await page.route(/Service\/(?!GetServer)/, () => {});
    await page.getByLabel("Token").fill(next);
    await page.keyboard.press("Enter");
    await button(page, "Log out").waitFor();
    for (const path of paths) {
      await visit(page, path);
      assert.doesNotMatch(await page.content(), /secret/, path);
    }
  });
});

test("a job offers only what the server allows, and names its worker only to a reader", async (t) => {
  await createQueue("graveyard");
  await createQueue("guarded", { deadLetterQueue: "graveyard" });
  await fail("guarded", "no mailbox", [{ body: "x", id: "dead" }], DEAD_LETTER);
  await publish("guarded", { body: "x", id: "running" });
  t.after(await subscribe("guarded", "mailer-7"));
  const grants = (...pairs) =>
    pairs.map(([permission, queuePattern]) => ({ permission: `PERMISSION_${permission}`, queuePattern }));
  for (const [given, mayRetry, mayCancel] of [
    [grants(["MANAGE", "guarded"], ["READ", "graveyard"]), 0, 1],
    [grants(["READ", "guarded"], ["PUBLISH", "guarded"], ["MANAGE", "graveyard"]), 1, 0],
  ]) {
    const { secret } = await call("AdminService/CreateToken", { name: "mixed", grants: given });
    const scenario = async (page) => {
      await page.getByText("The queue gave up").waitFor();
      assert.equal(await button(page, "Retry").count(), mayRetry);
      await visit(page, "/queues/guarded/failures", "no mailbox");
      assert.equal(await button(page, "Delete").count(), 0);
      await visit(page, "/queues/guarded/jobs/running", "mailer-7");
      assert.equal(await button(page, "Cancel").count(), mayCancel);
    };
    await open("/queues/guarded/jobs/dead", scenario, { as: secret });
  }
});

test("the state dead finds the dead letters of a dead-letter queue, and no other message", async () => {
  await createQueue("mails");
  await fail("mails", "no mailbox", ["died"], DEAD_LETTER);
  await publish("mails.dead", "published");
  await open("/queues/mails.dead", async (page) => {
    for (const [state, hasText, hasNotText] of [
      ["dead", "died", "published"],
      ["ready", "published", "died"],
    ]) {
      await page.getByRole("combobox", { name: "State" }).selectOption(state);
      await page.getByRole("table").filter({ hasText, hasNotText }).waitFor();
    }
  });
});

test("of the queues that share a dead-letter queue, those with dead letters are failing", async () => {
  await createQueue("pool");
  for (const name of ["pool-a", "pool-b"]) await createQueue(name, { deadLetterQueue: "pool" });
  await fail("pool-a", "no mailbox", ["a", "b", "c"], DEAD_LETTER);
  await open("/queues", async (page) => {
    await row(page, "pool-a failing", "3");
    await row(page, "pool-b", "0");
  });
});

test("a pause shows with the live statistics", async () => {
  await createQueue("halted");
  await open("/queues", async (page) => {
    await row(page, "halted", "0");
    await page.route(/(List|Get)Queues?$/, () => {});
    await call("AdminService/UpdateQueue", {
      name: "halted",
      settings: { paused: true },
      updateMask: "paused",
    });
    await row(page, "halted paused", "0");
  });
});

test("a job that waits for another worker shows its reason, but not as an error", async () => {
  await createQueue("foreign");
  await fail("foreign", "no handler", [{ body: "x", id: "fax" }], {
    action: "NACK_ACTION_SNOOZE",
    delay: "3600s",
  });
  await open("/queues/foreign/jobs/fax", async (page) => {
    await page.getByLabel("Waits for another worker").getByText("no handler").waitFor();
    assert.equal(await page.getByLabel("Last error").count(), 0);
  });
});

const LONG = `${"N".repeat(120)}/${"W".repeat(120)}`;

test("long names push no column off a screen, and a phone's controls fit a finger", async (t) => {
  const [queue, kind, id] = [LONG, "K".repeat(120), "I".repeat(250)];
  await createQueue(queue, { description: "D".repeat(250) });
  await fail(queue, "E".repeat(300), [{ body: "x", kind, id, fairnessKey: id }], DEAD_LETTER);
  await publish(queue, { body: "x", kind, id: `${id}2`, fairnessKey: id });
  const spec = { cron: "@yearly", timeZone: "America/Argentina/ComodRivadavia", queue };
  await call("AdminService/CreateSchedule", { name: queue, spec });
  await call("AdminService/CreateTopic", { name: `${LONG}-t` });
  await call("AdminService/CreateBinding", {
    topic: `${LONG}-t`,
    binding: { queue, pattern: "p".repeat(200) },
  });
  t.after(await subscribe(queue, "C".repeat(120)));
  const tabs = ["", "/backlog", "/jobs", "/failures", "/consumers", "/schedules", "/settings", `/jobs/${id}`];
  const paths = ["/queues", "/failures", "/workers", "/schedules", "/topics"];
  paths.push(...tabs.map((tab) => `/queues/${encodeURIComponent(queue)}${tab}`));
  const smallControls = (page) =>
    page.evaluate(() =>
      [...document.querySelectorAll("button, a.button, nav a, select, input:not([type=checkbox])")]
        .filter(
          (control) => control.checkVisibility() && Math.min(control.offsetWidth, control.offsetHeight) < 44,
        )
        .map((control) => control.outerHTML),
    );
  await open("/cluster", async (page) => {
    for (const path of paths) {
      await visit(page, path, /NNNN|KKKK/);
      await page.getByText("Loading…").first().waitFor({ state: "hidden" });
      for (const viewport of [{ width: 1280, height: 720 }, { width: 1000, height: 720 }, PHONE]) {
        await page.setViewportSize(viewport);
        assert.deepEqual(await sidewaysScrollers(page), [], `${path} at ${viewport.width} px`);
      }
      assert.deepEqual(await smallControls(page), [], path);
    }
    await visit(page, "/schedules");
    await button(page, "Add a schedule").click();
    await page.getByRole("dialog").waitFor();
    assert.deepEqual(await smallControls(page), []);
  });
});

test("the most frequent error comes first, and a link scrolls to a rare one", async () => {
  await createQueue("varied");
  await fail("varied", "HTTP 500", Array(30).fill("x"));
  await fail("varied", "HTTP 402", ["x", "x"]);
  const letters = [..."abcdefghijkl"];
  for (const word of letters.flatMap((one) => letters.map((other) => one + other))) {
    await fail("varied", `rare ${word}`, ["x"]);
  }
  await open("/failures", async (page) => {
    await row(page, "HTTP 402", "2");
    const first = page.getByRole("rowheader").first();
    assert.equal(await first.textContent(), "HTTP 500");
    await button(page, "Latest first").click();
    await first.getByText("rare ll").click();
    const linked = page.getByRole("button", { name: "rare ll", expanded: true }).and(page.locator(":focus"));
    const { y } = await linked.boundingBox();
    assert.ok(y > 0 && y < page.viewportSize().height, `the group is at ${y} px`);
  });
});
