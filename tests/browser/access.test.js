// Tokens and permissions, a lost connection, and accessibility.

import test from "node:test";
import assert from "node:assert/strict";
import { button, open, row, viewOpened, violations } from "./browser.js";
import {
  DEAD_LETTER,
  TcpProxy,
  call,
  createQueue,
  deadLetter,
  fail,
  loginFragment,
  publish,
  subscribe,
  tokenFor,
} from "./server.js";

test("a wrong token returns to the login with the server's error", async () => {
  const scenario = async (page) => {
    await page.getByLabel("Token").fill("bbq_wrong");
    await page.keyboard.press("Enter");
    await page.getByRole("alert").filter({ hasText: "the bearer token is unknown" }).waitFor();
    await page.getByLabel("Token").waitFor();
  };
  await open("/queues", scenario, { as: "" });
});

test("a code is removed from the URL, and a revoked token returns to the login", async () => {
  const secret = await tokenFor("MANAGE");
  const scenario = async (page) => {
    assert.ok(!page.url().includes("code="));
    assert.ok(!(await page.evaluate(() => JSON.stringify(sessionStorage))).includes(secret));
    const { tokens } = await call("AdminService/ListTokens");
    await call("AdminService/RevokeToken", { id: tokens.find((token) => secret.includes(token.id)).id });
    await page.getByLabel("Token").waitFor();
    await page.getByRole("alert").filter({ hasText: "revoked" }).waitFor();
  };
  await open("/queues", scenario, { as: secret });
});

test("a code logs in once, and then the login says what to do", async () => {
  const fragment = await loginFragment();
  const scenario = async (page) => {
    await page.evaluate((fragment) => (location.hash = fragment), fragment);
    await page.getByRole("button", { name: "Log out" }).click();
    await page.getByLabel("Token").waitFor();
    await page.evaluate((fragment) => (location.hash = fragment), fragment);
    await page.getByRole("alert").filter({ hasText: "bbq web" }).waitFor();
  };
  await open("/queues", scenario, { as: "" });
});

test("a token without write permissions sees no buttons that change anything", async () => {
  await createQueue("looked-at");
  await publish("looked-at", "a");
  const scenario = async (page) => {
    await page.getByText("ready", { exact: true }).first().waitFor();
    await page.getByRole("alert").filter({ hasText: "lacks the permission" }).waitFor();
    for (const name of [/^Publish/, "Pause", /^Delete/, /^Retry/, /^Promote/]) {
      assert.equal(await page.getByRole("button", { name }).count(), 0, `${name}`);
    }
  };
  await open("/queues/looked-at", scenario, { as: await tokenFor("CONSUME") });
});

test("a token that may only read sees everything about a queue, and is offered no change", async (t) => {
  const queue = "audited";
  await createQueue(queue);
  await fail(queue, "no mailbox", [{ body: "x", id: "dead-1", kind: "mail" }], DEAD_LETTER);
  await fail(queue, "timeout", [{ body: "y", id: "late-1", kind: "mail" }]);
  await call("AdminService/CreateSchedule", { name: "audit", spec: { cron: "@yearly", queue } });
  await call("AdminService/UpdateHold", { queue, kind: "mail", paused: true, rateLimit: { messages: 5 } });
  t.after(await subscribe(queue, "auditor"));
  const scenario = async (page) => {
    const name = /^(Publish|Pause|Resume|Throttle|Stop|Delete|Retry|Promote|Edit|Cancel|Run|Add)|Change$/;
    const check = async (text) => {
      await page.getByRole("main").getByText(text).first().waitFor();
      assert.deepEqual(await page.getByRole("button", { name }).allTextContents(), [], page.url());
      assert.equal(await page.locator(".error").count(), 0, page.url());
    };
    const visit = async (path, text) => {
      await page.evaluate((path) => (location.hash = path), path);
      await viewOpened(page);
      await check(text);
    };
    await button(page, "2").click();
    await page.getByRole("region", { name: "Message" }).locator(".explanation").waitFor();
    await check("Last failure");
    await visit(`/queues/${queue}/failures`, "no mailbox");
    await button(page, "no mailbox").click();
    await check("dead-1");
    await visit(`/queues/${queue}/backlog`, "paused until resumed");
    await check("late-1");
    await visit(`/queues/${queue}/jobs`, "dead-1");
    await visit(`/queues/${queue}/consumers`, "auditor");
    await visit(`/queues/${queue}/schedules`, "@yearly");
    await visit(`/queues/${queue}/settings`, "max_attempts");
    await visit(`/queues/${queue}/jobs/dead-1`, "The queue gave up");
    await visit(`/queues/${queue}/jobs/late-1`, "The next attempt");
    await visit("/failures", "no mailbox");
    await visit("/workers", "auditor");
    await visit("/schedules", "@yearly");
  };
  await open(`/queues/${queue}`, scenario, { as: await tokenFor("READ", queue) });
});

test("a lost connection is shown with the age of the data, and recovers", async () => {
  await createQueue("away");
  const proxy = await TcpProxy.start();
  const scenario = async (page) => {
    await row(page, "away", "0");
    proxy.disconnect();
    const lost = page.getByRole("alert").filter({ hasText: "No connection" });
    await lost.waitFor();
    await page.getByText(/^data \d+ s old$/).waitFor();
    await page.getByRole("button", { name: "Try now" }).waitFor();
    await proxy.listen();
    await lost.waitFor({ state: "hidden" });
    await publish("away", "a");
    await row(page, "away", "1");
  };
  await open("/queues", scenario, { at: proxy.address });
  proxy.disconnect();
});

// The dark theme differs only in its colours.
for (const [colorScheme, ...rules] of [["light"], ["dark", "color-contrast"]]) {
  test(`axe-core finds no violations, ${colorScheme}`, async () => {
    const [queue, failed] = [`seen-${colorScheme}`, `seen-${colorScheme}-failed`];
    await deadLetter(queue, failed, "timeout", { body: "one", id: "one" }, '{"two": 2}');
    await publish(queue, "waits");
    await call("AdminService/CreateTopic", { name: `topic-${colorScheme}` });
    await call("AdminService/CreateBinding", {
      topic: `topic-${colorScheme}`,
      binding: { queue, pattern: "eu.#" },
    });
    const scenario = async (page) => {
      const check = async (what) => assert.deepEqual(await violations(page, ...rules), [], what);
      await row(page, `${queue} failing`, "1");
      await check("queues");
      for (const path of [
        "/failures",
        "/workers",
        "/schedules",
        "/topics",
        "/cluster",
        `/queues/${queue}/backlog`,
        `/queues/${queue}/jobs`,
        `/queues/${queue}/jobs/one`,
        `/queues/${queue}/failures`,
        `/queues/${queue}/settings`,
        `/queues/${queue}/consumers`,
      ]) {
        await page.evaluate((path) => (location.hash = path), path);
        await viewOpened(page);
        await page.getByText("Loading…").first().waitFor({ state: "hidden" });
        await check(path);
      }
      await page.evaluate((path) => (location.hash = path), `/queues/${failed}`);
      await page.getByRole("button", { name: "2", exact: true }).click();
      await check("a message");
      await page.keyboard.press("n");
      await page.getByRole("dialog").waitFor();
      await check("a dialog");
      await page.keyboard.press("Escape");
      await page.getByRole("button", { name: "Log out" }).click();
      await page.getByLabel("Token").waitFor();
      await check("the login");
    };
    await open("/queues", scenario, { colorScheme });
  });
}
