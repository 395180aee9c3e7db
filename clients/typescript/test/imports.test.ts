// The modules in src/ have no import cycle, also not through `import type`, and their declarations need no Node types.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { posix } from "node:path";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import ts from "typescript";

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
  const entries = ["index", "proto", "testing"].map((entry) => new URL(`../src/${entry}.d.ts`, import.meta.url));
  const options = { strict: true, types: [], target: ts.ScriptTarget.ES2022, module: ts.ModuleKind.NodeNext };
  const program = ts.createProgram(entries.map((url) => fileURLToPath(url)), options);
  assert.equal(ts.formatDiagnostics(ts.getPreEmitDiagnostics(program), ts.createCompilerHost(options)), "");
});
