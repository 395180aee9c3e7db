// Opens the page in Chromium for a test.
//
// A script error, a request to another host, or a change that bypasses action.js fails the test that caused it.

import assert from "node:assert/strict";
import { after, before } from "node:test";
import { axe, browser as executablePath, chromium } from "./packages.js";
import { address, loginFragment, token } from "./server.js";

const ARGS = [
  "--disable-background-networking",
  "--disable-component-update",
  "--disable-quic",
  "--disable-gpu",
];

let browser;
/** All tests use tabs of one context, which share the cache but not the token. */
let context;
before(async () => {
  browser = await chromium.launch({ executablePath, args: ARGS });
  context = await browser.newContext({ viewport: { width: 1280, height: 720 } });
  await context.addInitScript(delayRendering);
});
after(() => browser?.close());

/** Runs in the page and delays rendering, so that a test with a race fails on every machine. */
function delayRendering() {
  const requestFrame = globalThis.requestAnimationFrame;
  globalThis.requestAnimationFrame = (draw) => setTimeout(() => requestFrame(draw), 100);
}

/** Opens the page at `#path`, logged in by a code for the token `as`, and calls `check(page)`. */
export async function open(path, check, { as = token, at = address, colorScheme = "light" } = {}) {
  const page = await context.newPage();
  await page.emulateMedia({ colorScheme });
  page.setDefaultTimeout(Number(process.env.BBQ_BROWSER_TIMEOUT ?? 60_000));
  const problems = [];
  page.on("pageerror", (error) => problems.push(error.stack));
  page.on(
    "dialog",
    (dialog) => (problems.push(`a script opened a dialog: ${dialog.message()}`), dialog.dismiss()),
  );
  page.on("console", (line) => {
    if (line.type() === "error" && !line.text().startsWith("Failed to load resource"))
      problems.push(line.text());
  });
  page.on("request", (request) => {
    if (!request.url().startsWith(`${at}/`)) problems.push(`a request to ${request.url()}`);
    if (isChange(request) && !request.headers()["bbq-attempt"]) problems.push(`unguarded: ${request.url()}`);
  });
  const failedRequests = [];
  page.on("requestfailed", (request) =>
    failedRequests.push(`${request.url()}: ${request.failure().errorText}`),
  );
  try {
    await page.goto(`${at}/${as ? await loginFragment(as) : ""}`);
    if (as) await page.getByRole("navigation", { name: "Main" }).waitFor();
    await page.evaluate((path) => (location.hash = path), path);
    await viewOpened(page);
    await check(page);
    assert.deepEqual(problems, []);
  } catch (error) {
    if (process.env.BBQ_BROWSER_SHOTS)
      await page.screenshot({ path: `${process.env.BBQ_BROWSER_SHOTS}/failed.png` });
    const shown = await page.evaluate(() => document.body.innerText.slice(0, 1000)).catch(String);
    throw new Error([...problems, ...failedRequests, `The page shows: ${shown}`].join("\n"), {
      cause: error,
    });
  } finally {
    await page.close();
  }
}

/** Whether a request of the page is a call that changes something. */
export const isChange = (request) =>
  /Service\/(?!Get|List|Peek|Count|Explain|Watch)/.test(request.url()) &&
  !request.postDataJSON().validateOnly;

/** Gives the route of each call that changes something to `handle`. */
export const interceptChanges = (page, handle) =>
  page.route("**/bbq.v1.*/*", (route) => (isChange(route.request()) ? handle(route) : route.continue()));

/** Waits until a new view has taken the focus, in its third render. Input before that may miss its target. */
export const viewOpened = (page) =>
  page.evaluate(async () => {
    // One more, because the event that requests the first render may still be queued.
    for (let frame = 0; frame < 4; frame++) await new Promise((drawn) => requestAnimationFrame(drawn));
  });

/** Waits until the row with this header contains these cells. */
export async function row(page, name, ...cells) {
  const row = page.getByRole("row").filter({ has: page.getByRole("rowheader", { name, exact: true }) });
  for (const cell of cells) await row.getByRole("cell", { name: cell, exact: true }).first().waitFor();
  return row;
}

export const button = (page, name) => page.getByRole("button", { name, exact: true });

/** Waits until the status line contains this text. */
export const waitForStatus = (page, text) => page.getByRole("status").filter({ hasText: text }).waitFor();

/** The accessibility violations that axe-core finds, by all rules or only the given ones. */
export async function violations(page, ...runOnly) {
  // Injected by the test, because the page's content security policy would block the script.
  await page.evaluate(axe);
  const { violations } = await page.evaluate(
    (rules) => globalThis.axe.run(rules),
    runOnly.length ? { runOnly } : {},
  );
  return violations.flatMap(({ id, nodes }) =>
    nodes.map((node) => `${id}: ${node.html}: ${node.failureSummary}`),
  );
}

export const PHONE = { width: 360, height: 720 };

/** The elements that scroll sideways. */
export const sidewaysScrollers = (page) =>
  page.evaluate(() =>
    [...document.querySelectorAll("html, .frame, .details, dialog")]
      .filter((element) => element.scrollWidth > element.clientWidth)
      .map((element) => `${element.tagName} ${element.className}: ${element.scrollWidth} px`),
  );
