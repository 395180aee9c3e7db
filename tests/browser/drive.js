// Drives every case of actions.js in one way, and checks that the server has changed exactly once.

import test from "node:test";
import assert from "node:assert/strict";
import { CASES } from "./actions.js";
import { isChange, open } from "./browser.js";
import { token, tokenFor } from "./server.js";

let queues = 0;

/** `press(page, button, action)` makes the last click. With `grant`, the token covers only the case's queue. */
export function driveEach(way, press, { grant } = {}) {
  for (const [name, action] of Object.entries(CASES)) {
    test(`${name}, ${way}`, async () => {
      const queue = `q${++queues}`;
      await action.setUp(queue);
      const scenario = async (page) => {
        const sent = [];
        page.on("request", (request) => isChange(request) && sent.push(request.url().split("/").at(-1)));
        await press(page, await action.reach(page, queue), action);
        assert.deepEqual(await action.observe(queue), action.once);
        assert.deepEqual(sent, [action.method]);
      };
      await open(action.path(queue), scenario, { as: grant ? await tokenFor(grant, queue) : token });
    });
  }
}
