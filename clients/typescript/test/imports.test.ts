// The modules in src/ have no import cycle, also not through `import type`, and their declarations need no Node types.
// The package loads with `import` and `require`, and two copies of it work together.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { posix } from "node:path";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import ts from "typescript";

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
  const entries = ["index", "proto", "testing"].map(
    (entry) => new URL(`../src/${entry}.d.ts`, import.meta.url),
  );
  const options = { strict: true, types: [], target: ts.ScriptTarget.ES2022, module: ts.ModuleKind.NodeNext };
  const program = ts.createProgram(
    entries.map((url) => fileURLToPath(url)),
    options,
  );
  assert.equal(ts.formatDiagnostics(ts.getPreEmitDiagnostics(program), ts.createCompilerHost(options)), "");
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
  const tasks = new bbq.Tasks();
  using _ = runInline(tasks);
  const job = await tasks.task("a", () => copy.currentJob().id).enqueue();
  assert.equal(await job.result(), job.id);
});
