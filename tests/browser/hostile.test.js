// Untrusted content is rendered only as text, and vendored files are unmodified.

import test from "node:test";
import assert from "node:assert/strict";
import { readFileSync, readdirSync } from "node:fs";
import { PHONE, open, sidewaysScrollers } from "./browser.js";
import { fileOf } from "./packages.js";
import {
  call,
  createQueue,
  deadLetter,
  fail,
  publish,
  receive,
  reportProgress,
  subscribe,
  succeed,
} from "./server.js";

const ATTACK =
  `"'><img src=x onerror=alert(1)><script>alert(2)</script>` +
  `<a href="javascript:alert(3)">\${alert(4)}{{alert(5)}}`;

test("no body, attribute, reason or description runs as a script or becomes an element", async () => {
  await createQueue("hostile", { description: ATTACK.slice(0, 200) });
  await publish("hostile", { body: ATTACK, attributes: { [ATTACK]: ATTACK } });
  await deadLetter("hostile-source", "hostile-failed", ATTACK, "\u202etxt.exe\0");
  await open("/queues/hostile", async (page) => {
    const isClean = async () =>
      assert.equal(await page.locator("img, body script, [href^=javascript]").count(), 0);
    await page.getByRole("button", { name: "1", exact: true }).click();
    assert.equal(await page.getByLabel("Body", { exact: true }).textContent(), ATTACK);
    await isClean();
    await page.evaluate(() => (location.hash = "/queues/hostile/settings"));
    await page.getByRole("button", { name: `description: ${ATTACK.slice(0, 40)}` }).waitFor();
    await isClean();
    await page.evaluate(() => (location.hash = "/queues/hostile-failed"));
    await page.getByRole("cell", { name: "·txt.exe·" }).waitFor();
    await isClean();
  });
});

test("hostile errors and long names stay text, and fit a phone", async (t) => {
  const queue = "w".repeat(80);
  await createQueue(queue);
  await fail(queue, `${ATTACK}\n${"W".repeat(500)}`, [ATTACK]);
  await call("AdminService/CreateSchedule", { name: queue, spec: { cron: "@yearly", queue } });
  t.after(await subscribe(queue, ATTACK));
  await open("/topics", async (page) => {
    await page.setViewportSize(PHONE);
    const visit = async (path, text) => {
      await page.evaluate((path) => (location.hash = path), path);
      await page.getByText(text).first().waitFor();
    };
    const check = async () => {
      assert.equal(await page.locator("img, body script, [href^=javascript]").count(), 0);
      assert.deepEqual(await sidewaysScrollers(page), [], page.url());
    };
    for (const [path, text] of [
      ["/queues", "Failing"],
      ["/failures", queue],
      ["/workers", "<img"],
      ["/schedules", "@yearly"],
      [`/queues/${queue}`, "<img"],
      [`/queues/${queue}/settings`, "rate_limit"],
      [`/queues/${queue}/failures`, "1 retrying"],
    ]) {
      await visit(path, text);
      await check();
    }
    await page.getByRole("button", { name: "<img", expanded: false }).click();
    await page.getByLabel("Error", { exact: true }).getByText(ATTACK).waitFor();
    await check();
  });
});

test("a job's ID, kind, progress, error and result stay text, and fit a phone", async () => {
  const [queue, id] = ["hostile-jobs", ATTACK + "W".repeat(100)];
  await createQueue(queue);
  await fail(queue, ATTACK, [{ body: "x", id, kind: ATTACK.slice(0, 60) + "W".repeat(60) }], { delay: "0s" });
  const [{ receipt }] = await receive(queue);
  await reportProgress(queue, receipt, ATTACK);
  await open(`/queues/${queue}`, async (page) => {
    await page.setViewportSize(PHONE);
    const check = async () => {
      assert.equal(await page.locator("img, body script, [href^=javascript]").count(), 0);
      assert.deepEqual(await sidewaysScrollers(page), [], page.url());
    };
    await page.getByTitle(id).click();
    await page.getByRole("link", { name: id }).waitFor();
    await check();
    await page.getByRole("link", { name: id }).click();
    for (const name of ["Progress", "Last error"]) {
      assert.equal(await page.getByLabel(name).textContent(), ATTACK);
    }
    await page.keyboard.press("c");
    await page.getByRole("dialog", { name: id }).waitFor();
    await check();
    await page.getByRole("button", { name: "Keep it" }).click();
    await succeed(queue, receipt, ATTACK);
    assert.equal(await page.getByLabel("Result", { exact: true }).textContent(), ATTACK);
    await check();
    await page.getByRole("link", { name: queue }).click();
    await page.getByRole("rowheader").getByTitle(id).waitFor();
    await check();
  });
});

test("a hostile kind and ID stay text in workers, failures and filters, and fit a phone", async (t) => {
  const [queue, kind] = ["hostile-kinds", ATTACK.slice(0, 60) + "W".repeat(60)];
  await createQueue(queue);
  await fail(queue, "refused", [{ body: "x", kind }]);
  await publish(queue, { body: "x", kind, id: `\u202e${ATTACK}` });
  t.after(await subscribe(queue, "holder"));
  for (const path of [
    "/workers",
    "/failures",
    ...["/consumers", "/failures", ""].map((tab) => `/queues/${queue}${tab}`),
  ]) {
    await open(path, async (page) => {
      await page.setViewportSize(PHONE);
      await page.getByText(kind).first().waitFor();
      if (path.endsWith(queue)) {
        await page.getByRole("searchbox", { name: "Exact kind" }).fill(kind);
        await page.keyboard.press("Enter");
        await page.getByRole("button", { name: "Delete all that match" }).click();
        await page.getByRole("dialog", { name: kind }).waitFor();
      }
      assert.equal(await page.locator("img, body script, [href^=javascript]").count(), 0);
      assert.doesNotMatch(await page.getByRole("main").innerText(), /\u202e/);
      assert.deepEqual(await sidewaysScrollers(page), [], path);
    });
  }
});

test("an unknown queue name in the URL is rendered as text", async () => {
  await open(`/queues/${encodeURIComponent(ATTACK)}`, async (page) => {
    await page.getByRole("alert").filter({ hasText: "name" }).waitFor();
    assert.equal(await page.locator("img").count(), 0);
  });
});

test("the files in web/vendor/ are those of the npm packages", () => {
  const vendor = new URL("../../web/vendor/", import.meta.url);
  const files = readdirSync(vendor, { recursive: true, withFileTypes: true }).filter((entry) =>
    entry.isFile(),
  );
  const names = files.map((entry) =>
    `${entry.parentPath ?? entry.path}/${entry.name}`.split("web/vendor/")[1].replace(/^\//, ""),
  );
  const vendored = names.filter((name) => name !== "README.md");
  assert.ok(vendored.includes("lit-html/lit-html.js"), vendored.join());
  for (const name of vendored) {
    const [packageName, ...file] = name.split("/");
    assert.ok(
      readFileSync(new URL(name, vendor)).equals(fileOf(packageName, file.join("/"))),
      `${name} differs from the package`,
    );
  }
});
