// The modules in src/ have no import cycle, also not through `import type`, and their declarations need no Node types.
// The package loads with `import` and `require`, and two copies of it work together.

import assert from "node:assert/strict";
import { execFileSync, spawnSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { posix } from "node:path";
import { test } from "node:test";

import * as bbq from "../src/index.js";
import { runHandler, runInline, TestDelivery } from "../src/testing.js";

const require = createRequire(import.meta.url);

/** The modules that a module imports. Reads the sources, because the compiler drops type imports. */
function importsOf(module: string): string[] {
  const source = readFileSync(new URL(`../../src/${module}.ts`, import.meta.url), "utf8");
  return [...source.matchAll(/"(\.[\w./-]+)\.js"/g)].map((match) => posix.join(module, "..", match[1]!));
}

test("there are no import cycles", () => {
  const checked = new Set<string>();
  const visit = (module: string, path: string[]) => {
    assert(!path.includes(module), `import cycle: ${[...path, module].join(" -> ")}`);
    if (checked.has(module)) return;
    for (const imported of importsOf(module)) visit(imported, [...path, module]);
    checked.add(module);
  };
  for (const entry of ["index", "testing"]) visit(entry, []);
  assert(checked.has("stub"));
});

test("the declarations compile in a project without Node's types", () => {
  const entries = ["index", "proto", "testing"].map((entry) => `dist/src/${entry}.d.ts`);
  const options = "--ignoreConfig --noEmit --strict --target es2022 --module nodenext".split(" ");
  const cwd = new URL("../..", import.meta.url);
  const tsc = spawnSync("node_modules/.bin/tsc", [...options, "--types", "", ...entries], {
    cwd,
    encoding: "utf8",
  });
  assert.deepEqual([tsc.status, tsc.stdout], [0, ""]);
});

test("`require` and `import` give the same copy", () => {
  assert.equal(require("bbq-client").BbqError, bbq.BbqError);
});

test("the package loads where `require` cannot load an ES module, as in Jest", () => {
  const program = 'for (const path of ["", "/proto", "/testing"]) require("bbq-client" + path);';
  const cwd = new URL("../..", import.meta.url);
  execFileSync(process.execPath, ["--no-experimental-require-module", "--eval", program], { cwd });
});

test("a task can use the errors and the `currentJob` of another copy", async () => {
  const copy: typeof bbq = require("../cjs/index.js");
  const outcome = (error: Error) => runHandler(() => Promise.reject(error), new TestDelivery(""));
  assert.deepEqual(await outcome(new copy.Snooze(5)), { kind: "snoozed", delayMs: 5 });
  assert.equal((await outcome(new copy.Permanent())).kind, "dead-lettered");
  const tasks = new bbq.Tasks({ queue: "shop" });
  using _ = runInline(tasks);
  const job = await tasks.task("a", () => copy.currentJob().id).enqueue();
  assert.equal(await job.result(), job.id);
});
