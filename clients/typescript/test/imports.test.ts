// The modules in src/ form layers: there is no import cycle, also not through `import type`.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { posix } from "node:path";
import { test } from "node:test";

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
