// JSON and text: a value to a message, and a body back to a value; see "Values" in docs/reference/tasks.md.
//
// Invariants:
// - A value that JSON would silently change, such as NaN or a Map, is never published.
// - Reading never rounds a number or replaces a byte.

import { types } from "node:util";

import { invalidArgument, rootMessage } from "./error.js";
import { describe, Permanent } from "./failure.js";
import { checkMessage, type Message } from "./message.js";
import { hasLongNumber, readNumber, writeNumber } from "./numbers.js";
import { isRecord, typeName } from "./validation.js";

const LONE_SURROGATE = "has a lone surrogate, which UTF-8 cannot encode; use toWellFormed()";

/**
 * A message whose body is `value` as JSON, with the attribute `content-type: application/json`:
 * `client.publish("orders", json(order, { priority: 5 }))`.
 *
 * `toJSON` methods apply, and a property that is `undefined` counts as absent. A bigint is sent as an
 * integer. Throws INVALID_ARGUMENT for anything else that JSON cannot hold: `undefined`, NaN, a function, a Map,
 * a promise, a cycle, a lone surrogate.
 */
export function json<T>(value: T, options: Omit<Message, "body"> = {}): Message {
  const message = checkMessage({ ...options, body: stringify(value) });
  return { ...message, attributes: { "content-type": "application/json", ...message.attributes } };
}

/**
 * Encodes a result or a progress: bytes as they are, a string as UTF-8, and anything else as in `json`.
 * Returns a copy of at most `bytesMax + 1` bytes, which is enough to tell that it is too large.
 */
export function encodeReport(value: unknown, bytesMax: number): Uint8Array {
  if (typeof value === "string" && !value.isWellFormed()) throw invalidArgument(`the text ${LONE_SURROGATE}`);
  const bytes = types.isUint8Array(value)
    ? value
    : Buffer.from(typeof value === "string" ? value : stringify(value));
  return new Uint8Array(bytes.subarray(0, bytesMax + 1));
}

export function stringify(value: unknown): string {
  try {
    if (value === undefined) throw new TypeError("it is undefined");
    const text = JSON.stringify(value, checkValue);
    if (text === undefined) throw new TypeError("its `toJSON` returns undefined");
    return text;
  } catch (error) {
    throw invalidArgument(`the value is not JSON: ${rootMessage(error)}`);
  }
}

/** The replacer of `JSON.stringify`. It gets `value` after `toJSON`. */
export function checkValue(this: Record<string, unknown>, key: string, value: unknown): unknown {
  if (!key.isWellFormed() || (typeof value === "string" && !value.isWellFormed()))
    throw new TypeError(`a string ${LONE_SURROGATE}`);
  if (typeof value === "bigint" || (typeof value === "number" && Number.isFinite(value)))
    return writeNumber(value);
  // An invalid Date turns itself into null.
  const checked = value === null && types.isDate(this[key]) ? this[key] : value;
  if (checked === null || ["string", "boolean"].includes(typeof checked)) return value;
  if (isRecord(checked) && hasOnlyPrivateState(checked))
    throw new TypeError(
      "an instance without public fields would arrive empty; give its class a toJSON method",
    );
  if (Array.isArray(checked) || isRecord(checked) || (checked === undefined && !Array.isArray(this)))
    return value;
  throw new TypeError(`${key === "" ? "it" : `\`${key}\``} is ${typeName(checked)}`);
}

function hasOnlyPrivateState(object: object): boolean {
  const prototype: unknown = Object.getPrototypeOf(object);
  // The prototype of a plain object, also of another realm, has none itself.
  return prototype !== null && Object.getPrototypeOf(prototype) !== null && Object.keys(object).length === 0;
}

/** Keeps a leading U+FEFF, which is part of the text that was sent. */
const TEXT = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const JSON_TEXT = new TextDecoder("utf-8", { fatal: true });

/** Throws a TypeError if the bytes are not UTF-8. */
export function decodeText(bytes: Uint8Array): string {
  return TEXT.decode(bytes);
}

/** Throws a TypeError if the bytes are not UTF-8, a SyntaxError, or a RangeError for a number. */
export function decodeJson(bytes: Uint8Array): unknown {
  const text = JSON_TEXT.decode(bytes);
  // A reviver makes parsing several times slower.
  if (!hasLongNumber(text)) return JSON.parse(text);
  return JSON.parse(text, (_key, value: unknown, context?: { source: string }) =>
    typeof value === "number" ? readNumber(value, context!.source) : value,
  );
}

/** Decodes a body. Throws `Permanent` if it is not UTF-8. */
export function parseText(body: Uint8Array): string {
  try {
    return decodeText(body);
  } catch (cause) {
    throw new Permanent("the body is not UTF-8; publish it in UTF-8, or decode `body` yourself", { cause });
  }
}

/** Decodes a body. Throws `Permanent` if it is not JSON or `parse` throws, because no retry can help. */
export function parseJson<T>(body: Uint8Array, parse?: (value: unknown) => T): T {
  let problem = "is not JSON";
  try {
    const value = decodeJson(body);
    problem = "is not valid";
    return parse === undefined ? (value as T) : parse(value);
  } catch (cause) {
    if (cause instanceof RangeError) problem = "is not valid";
    throw new Permanent(`the body ${problem}: ${describe(cause)}`, { cause });
  }
}
