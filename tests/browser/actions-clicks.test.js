// Every action runs once at a double click, and works with a token for one queue.

import test from "node:test";
import assert from "node:assert/strict";
import { readFileSync, readdirSync } from "node:fs";
import { CASES } from "./actions.js";
import { viewOpened, waitForStatus } from "./browser.js";
import { driveEach } from "./drive.js";

test("the cases cover every call that the page's source sends", () => {
  const web = new URL("../../web/", import.meta.url);
  const files = readdirSync(web, { recursive: true }).filter((name) => name.endsWith(".js"));
  const source = files.map((name) => readFileSync(new URL(name, web), "utf8")).join("");
  const named = [...source.matchAll(/"\w+Service\/(\w+)"/g)].map(([, method]) => method);
  const changing = named.filter((method) => !/^(Get|List|Peek|Count|Explain|Watch)/.test(method));
  assert.deepEqual(new Set(changing), new Set(Object.values(CASES).map(({ method }) => method)));
});

// The second click comes late, when the answer has changed the page under the pointer.
driveEach("double-clicked", async (page, button, { notice }) => {
  await button.click();
  await waitForStatus(page, notice);
  await page.mouse.down({ clickCount: 2 });
  await page.mouse.up({ clickCount: 2 });
  await viewOpened(page);
  assert.equal(await page.getByRole("dialog").count(), 0);
});

driveEach(
  "with a token for its queue",
  async (page, button, { notice }) => {
    await button.dblclick();
    await waitForStatus(page, notice);
  },
  { grant: "MANAGE" },
);
