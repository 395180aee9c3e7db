// JSON's numbers, read and written without changing them; see "Numbers" in docs/reference/tasks.md.
//
// Invariant: reading what was written for a `number` gives the same `number`.

/** The largest precision of `toExponential`. */
const DIGITS_MAX = 101;
const INTEGER = /^-?\d+$/;

/** Whether the JSON may have a number that `JSON.parse` changes. A double holds all others. */
export function hasLongNumber(text: string): boolean {
  return /(?:^|[\s,:[])-?(?:[\d.]{16}|[\d.]+[eE][-+]?\d{3})/.test(text);
}

/** The number that `source` means, which `JSON.parse` has read as `value`. Throws a RangeError if none does. */
export function readNumber(value: number, source: string): number | bigint {
  if (INTEGER.test(source)) return holdsInteger(value, source) ? value : BigInt(source);
  if (String(value) === source || holds(value, source)) return value;
  throw new RangeError(`a JavaScript number cannot hold ${source.slice(0, 40)}; send it as a string`);
}

/** What `JSON.stringify` must get in place of a finite `value`. */
export function writeNumber(value: number | bigint): unknown {
  const { rawJSON } = JSON as JSON & { rawJSON(text: string): unknown };
  if (typeof value === "bigint") return rawJSON(String(value));
  if (Object.is(value, -0)) return rawJSON("-0");
  if (Math.abs(value) <= Number.MAX_SAFE_INTEGER || holdsInteger(value, String(value))) return value;
  // 2 ** 60 would be written as 1152921504606847000, which is another integer.
  return rawJSON(value.toExponential());
}

/** Whether both `String(value)` and `BigInt(value)` give the integer `digits`. */
function holdsInteger(value: number, digits: string): boolean {
  return Number.isSafeInteger(value) || (String(value) === digits && String(BigInt(value)) === digits);
}

/** Whether `source` is a way to write `value`: in its shortest form, or rounded to as many digits. */
function holds(value: number, source: string): boolean {
  const digits = significantDigits(source);
  if (value === 0) return digits === "";
  if (!Number.isFinite(value) || digits.length > DIGITS_MAX) return false;
  return [String(value), value.toExponential(digits.length - 1)].map(significantDigits).includes(digits);
}

function significantDigits(source: string): string {
  return /[1-9](?:\d*[1-9])?/.exec(source.replace(/e.*|\./gi, ""))?.[0] ?? "";
}
