// Opens the page as a person would. A request to another host or an error in a script fails the test that caused it.

import assert from "node:assert/strict";
import { after, before } from "node:test";
import { axe, browser as executablePath, chromium } from "./packages.js";
import { address, token } from "./server.js";

const ARGS = ["--disable-background-networking", "--disable-component-update", "--disable-quic", "--disable-gpu"];

let browser;
/** Tabs of one profile: they share the cache, and not the token. */
let context;
before(async () => {
  browser = await chromium.launch({ executablePath, args: ARGS });
  context = await browser.newContext({ viewport: { width: 1280, height: 720 } });
  await context.addInitScript(drawLate);
});
after(() => browser?.close());

/** Runs in the page. A test that looks before the page has drawn then fails on every machine, not only on a busy one. */
function drawLate() {
  const requestFrame = globalThis.requestAnimationFrame;
  globalThis.requestAnimationFrame = (draw) => setTimeout(() => requestFrame(draw), 100);
}

/** `look(page)` gets the page at `#path`, logged in. */
export async function open(path, look, { as = token, at = address, colorScheme = "light" } = {}) {
  const page = await context.newPage();
  await page.emulateMedia({ colorScheme });
  page.setDefaultTimeout(60_000);
  const wrong = [];
  page.on("pageerror", (error) => wrong.push(error.stack));
  page.on("dialog", (dialog) => (wrong.push(`a script opened a dialog: ${dialog.message()}`), dialog.dismiss()));
  page.on("console", (line) => {
    if (line.type() === "error" && !line.text().startsWith("Failed to load resource")) wrong.push(line.text());
  });
  page.on("request", (request) => {
    if (!request.url().startsWith(`${at}/`)) wrong.push(`a request to ${request.url()}`);
  });
  try {
    await page.goto(`${at}/${as ? `#token=${as}` : ""}`);
    if (as) await page.getByRole("navigation", { name: "Main" }).waitFor();
    await page.evaluate((path) => (location.hash = path), path);
    await look(page);
    assert.deepEqual(wrong, []);
  } catch (error) {
    if (process.env.BBQ_BROWSER_SHOTS) await page.screenshot({ path: `${process.env.BBQ_BROWSER_SHOTS}/failed.png` });
    throw error;
  } finally {
    await page.close();
  }
}

/** Waits until the row that begins with this text has these cells, among others. */
export async function row(page, name, ...cells) {
  const row = page.getByRole("row").filter({ has: page.getByRole("rowheader", { name, exact: true }) });
  for (const cell of cells) await row.getByRole("cell", { name: cell, exact: true }).first().waitFor();
  return row;
}

/** Waits until the page says this, as a screen reader would hear it. */
export const said = (page, text) => page.getByRole("status").filter({ hasText: text }).waitFor();

/** What axe-core finds wrong, by all of its rules or by some. */
export async function violations(page, ...runOnly) {
  // Evaluated by the test, not by the page, whose policy allows no such script.
  await page.evaluate(axe);
  const { violations } = await page.evaluate((rules) => globalThis.axe.run(rules), runOnly.length ? { runOnly } : {});
  return violations.flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.html}: ${node.failureSummary}`));
}
