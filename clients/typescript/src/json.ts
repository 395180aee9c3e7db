// JSON bodies: a value to a message, and a body back to a value.
//
// Invariant: a value that JSON would silently change, such as NaN or a Map, is never published.

import { types } from "node:util";

import { invalidArgument, rootMessage } from "./error.js";
import { describe, Permanent } from "./failure.js";
import { checkMessage, type Message } from "./message.js";
import { isRecord, typeName } from "./validation.js";

/**
 * A message whose body is `value` as JSON, with the attribute `content-type: application/json`:
 * `client.publish("orders", json(order, { priority: 5 }))`.
 *
 * `toJSON` methods apply, and a property that is `undefined` counts as absent. Throws INVALID_ARGUMENT for
 * anything else that JSON cannot hold: `undefined`, NaN, a bigint, a function, a Map, a promise, a cycle.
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
function checkValue(this: Record<string, unknown>, key: string, value: unknown): unknown {
  // An invalid Date turns itself into null.
  const checked = value === null && types.isDate(this[key]) ? this[key] : value;
  if (checked === null || ["string", "boolean"].includes(typeof checked) || Number.isFinite(checked))
    return value;
  if (Array.isArray(checked) || isRecord(checked) || (checked === undefined && !Array.isArray(this)))
    return value;
  throw new TypeError(`${key === "" ? "it" : `\`${key}\``} is ${typeName(checked)}`);
}

const UTF8 = new TextDecoder("utf-8", { fatal: true });

/** Decodes a body. Throws `Permanent` if it is not JSON or `parse` throws, because no retry can help. */
export function parseJson<T>(body: Uint8Array, parse?: (value: unknown) => T): T {
  let problem = "is not JSON";
  try {
    const value: unknown = JSON.parse(UTF8.decode(body));
    problem = "is not valid";
    return parse === undefined ? (value as T) : parse(value);
  } catch (cause) {
    throw new Permanent(`the body ${problem}: ${describe(cause)}`, { cause });
  }
}
