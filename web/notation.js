// How people write values into the page's fields: durations, sizes, numbers and attributes.
//
// Invariants: the text of a value reads back as exactly that value, and so does the command line's output. A
// spelling with two common meanings is refused.

import { milliseconds, oneLine } from "./format.js";

/** @type {[number, RegExp][]} The milliseconds of each unit. A year and a month are those of the command line. */
const TIME_UNITS = [
  [1, /^(ms|msecs?|millis(econds?)?)$/],
  [1000, /^(s|secs?|seconds?)$/],
  [60_000, /^(m|mins?|minutes?)$/],
  [3_600_000, /^(h|hrs?|hours?)$/],
  [86_400_000, /^(d|days?)$/],
  [604_800_000, /^(w|wks?|weeks?)$/],
  [2_630_016_000, /^(mos?|months?)$/],
  [31_557_600_000, /^(y|yrs?|years?)$/],
];
const TIME_PART = /(\d+(?:\.\d+)?)\s*([a-z]+)(?:,\s+|\s*)/gi;

/**
 * Converts `1h 30m`, `7days` or `PT90S` to a protobuf duration such as `5400s`. Empty text is undefined.
 * @param {string} text
 */
export function parseDuration(text) {
  if (!text) return undefined;
  const invalid = new Error(`"${text}" is not a duration: use a form like 250ms, 30s, 1h 30m or 7days`);
  let parts = text === "0" ? "0s" : text;
  const iso = /^P([\d.WD]*)(?:T([\d.HMS]+))?$/i.exec(text);
  if (iso) parts = (iso[1] + (iso[2] ?? "")).toLowerCase();
  if (!parts || parts.replace(TIME_PART, "") !== "") throw invalid;
  let sum = 0;
  for (const [, number, unit = ""] of parts.matchAll(TIME_PART)) {
    const [length] = TIME_UNITS.find(([, names]) => names.test(unit.toLowerCase())) ?? [];
    // A lone `5M` could be minutes or months.
    if (!length || /^[\d.\s]+M$/.test(parts)) throw invalid;
    sum += Number(number) * length;
  }
  const whole = Math.round(sum);
  if (!Number.isSafeInteger(whole)) throw new Error(`"${text}" is too long: give less than 10,000 years`);
  if (Math.abs(sum - whole) > 1e-4) throw new Error(`"${text}" has parts of a millisecond: give whole ones`);
  return `${whole / 1000}s`;
}

/** @type {[number, string][]} */
const SHOWN_TIME_UNITS = [
  [86_400_000, "d"],
  [3_600_000, "h"],
  [60_000, "min"],
  [1000, "s"],
  [1, "ms"],
];

/**
 * A protobuf duration without rounding, such as `12 min 30 s`.
 * @param {string} value
 */
export function durationText(value) {
  const parts = [];
  let rest = milliseconds(value);
  for (const [length, unit] of SHOWN_TIME_UNITS) {
    if (rest >= length) parts.push(`${Math.floor(rest / length)} ${unit}`);
    rest %= length;
  }
  return parts.join(" ") || "0 s";
}

/**
 * The digits of a whole number, which may have separators as in `10,000`. Empty text is undefined.
 * @param {string} text
 */
export function parseInteger(text) {
  if (!/^(\d*|\d{1,3}([, _]\d{3})+)$/.test(text)) throw new Error(`"${text}" is not a whole number`);
  return text.replace(/\D/g, "") || undefined;
}

const SIZE_PREFIXES = "KMGTPE";

/**
 * Converts `64MiB` or `1.5 GB` to bytes, as a string. A kB is 1,000 bytes, and a KiB 1,024.
 * @param {string} text
 */
export function parseSize(text) {
  const found = /^(\d+)(?:\.(\d+))?\s*([KMGTPE])(i?)B?$/i.exec(text);
  if (found) {
    const [, whole, fraction = "", prefix = "", binary] = found;
    const unit = (binary ? 1024n : 1000n) ** BigInt(SIZE_PREFIXES.indexOf(prefix.toUpperCase()) + 1);
    return String((BigInt(whole + fraction) * unit) / 10n ** BigInt(fraction.length));
  }
  try {
    return parseInteger(text.replace(/(?<=\d)\s*B$/i, ""));
  } catch {
    throw new Error(`"${text}" is not a size: use a form like 1000, 64kB, 16MiB or 1.5GiB`);
  }
}

/**
 * A size without rounding, such as `64 MiB` or `1000 B`.
 * @param {string} bytes
 */
export function sizeText(bytes) {
  let [number, unit] = [BigInt(bytes), "B"];
  for (const prefix of SIZE_PREFIXES) {
    if (number === 0n || number % 1024n) break;
    [number, unit] = [number / 1024n, `${prefix}iB`];
  }
  return `${number} ${unit}`;
}

/** @typedef {Record<string, string>} Attributes */

/** @param {[string, string]} attribute */
const lineOf = ([name, value]) => `${name}=${value}`.replace(/[\r\n]/g, "⏎");

/**
 * One `name=value` per line.
 * @param {Attributes} [attributes]
 */
export const attributesText = (attributes = {}) => Object.entries(attributes).map(lineOf).sort().join("\n");

/**
 * Parses one `name=value` per line. A value may have commas and further equals signs.
 * @param {string} text
 * @param {Attributes} [shown] The attributes that `text` began with. An unedited line keeps its exact name and value.
 * @returns {Attributes}
 */
export function parseAttributes(text, shown = {}) {
  const unedited = new Map(Object.entries(shown).map((attribute) => [lineOf(attribute), attribute]));
  const attributes = new Map();
  for (const line of text.split(/\r?\n/).filter((line) => line.trim())) {
    const index = line.indexOf("=");
    const typed = [line.slice(0, Math.max(0, index)).trim(), line.slice(index + 1).trim()];
    const [name, value] = unedited.get(line) ?? typed;
    if (!name) throw new Error(`"${oneLine(line)}" is not an attribute: use name=value`);
    if (attributes.has(name)) throw new Error(`The attribute "${oneLine(name)}" is given twice: keep one`);
    attributes.set(name, value);
  }
  return Object.fromEntries(attributes);
}

/**
 * Removes the quotes, spaces and invisible characters that copying puts around a name or a token.
 * @param {string} text
 */
export const withoutWrapping = (text) => text.replace(/^[\s\p{Cf}\p{QMark}`]+|[\s\p{Cf}\p{QMark}`]+$/gu, "");
