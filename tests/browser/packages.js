// Loads the packages that `prepare` installed in BBQ_BROWSER, where `import` would not find them.

import { readFileSync, realpathSync } from "node:fs";
import { createRequire } from "node:module";
import { join } from "node:path";

const directory = process.env.BBQ_BROWSER;
const require = createRequire(join(directory, "package.json"));

export const { chromium } = require("playwright-core");
export const browser = realpathSync(join(directory, "chromium"));
export const axe = readFileSync(require.resolve("axe-core/axe.min.js"), "utf8");

/** A file of an installed package. */
export const fileOf = (name, file) => readFileSync(join(directory, "node_modules", name, file));
