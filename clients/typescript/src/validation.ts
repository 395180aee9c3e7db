// Runtime checks of arguments.
//
// JavaScript callers have no compiler, and protobuf ignores unknown keys and encodes a missing field as
// empty. Without these checks the server would confirm a request that is not the one the caller meant.
// Only shapes and types are checked here; the server checks limits.

import { types } from "node:util";

import { invalidArgument } from "./error.js";

const isString = (value: unknown) => typeof value === "string";
const hasMethod = (name: string) => (value: unknown) => typeof Object(value)[name] === "function";

const TYPES = {
  "a string": isString,
  "a number": (value: unknown) => typeof value === "number",
  "a boolean": (value: unknown) => typeof value === "boolean",
  "a function": (value: unknown) => typeof value === "function",
  "an array": Array.isArray,
  "a valid Date": (value: unknown) => types.isDate(value) && !Number.isNaN(value.getTime()),
  "an AbortSignal": (value: unknown) => typeof (value as AbortSignal | null)?.aborted === "boolean",
  "a TracerProvider": hasMethod("getTracer"),
  "a TextMapPropagator": hasMethod("inject"),
  "a MeterProvider": hasMethod("getMeter"),
  "an object with string values": (value: unknown) => isRecord(value) && Object.values(value).every(isString),
  "an object with Uint8Array values": (value: unknown) =>
    isRecord(value) && Object.values(value).every(types.isUint8Array),
  "checked by the caller": () => true,
};

/** The runtime type of each key of `T`. The compiler keeps the two in step. */
export type Shape<T> = Record<keyof T, keyof typeof TYPES>;

/** Whether `value` is a plain object or an instance of an application's class, from any realm. */
export function isRecord(value: unknown): value is Record<string, unknown> {
  return Object.prototype.toString.call(value) === "[object Object]" && !isThenable(value);
}

export function isThenable(value: unknown): boolean {
  return typeof (value as PromiseLike<unknown> | undefined)?.then === "function";
}

/**
 * Throws INVALID_ARGUMENT unless `value` has only the keys and types of `shape`. `undefined` means absent.
 */
export function checkShape<T>(
  name: string,
  value: T,
  shape: Shape<T>,
  required: (keyof T & string)[] = [],
): void {
  if (!isRecord(value)) throw invalidArgument(`${name} must be an object, got ${typeName(value)}`);
  for (const key of Object.keys(value)) {
    if (Object.hasOwn(shape, key)) continue;
    throw invalidArgument(`unknown key \`${key}\` in ${name}; the keys are ${Object.keys(shape).join(", ")}`);
  }
  for (const key in shape) {
    const field: unknown = value[key];
    if (field === undefined || TYPES[shape[key]](field)) continue;
    throw invalidArgument(`\`${key}\` in ${name} must be ${shape[key]}, got ${typeName(field)}`);
  }
  for (const key of required) {
    if (value[key] === undefined) throw invalidArgument(`\`${key}\` is missing in ${name}`);
  }
}

/** Throws INVALID_ARGUMENT unless `receipts` is an array of strings. */
export function checkReceipts(receipts: string[]): void {
  if (Array.isArray(receipts) && receipts.every(isString)) return;
  throw invalidArgument(`expected an array of receipts, each a string, got ${typeName(receipts)}`);
}

/** Rejects `publish(queue, body, options)` and the like, whose last argument would be ignored. */
export function checkArgumentCount(args: IArguments, max: number): void {
  if (args.length <= max) return;
  throw invalidArgument("too many arguments; options belong in the message: { body, delayMs, ... }");
}

/** The type of `value`, for an error message. */
export function typeName(value: unknown): string {
  if (value === null || value === undefined) return String(value);
  if (typeof value === "number") return `the number ${value}`;
  if (typeof value !== "object") return `a ${typeof value}`;
  if (Array.isArray(value)) return "an array";
  return isRecord(value) ? "an object" : `an instance of ${value.constructor?.name}`;
}

/** How to turn `value` into a message body. */
export function bodyHint(value: unknown): string {
  if (isThenable(value)) return "await it first";
  if (types.isAnyArrayBuffer(value)) return "use new Uint8Array(buffer)";
  if (ArrayBuffer.isView(value)) return "use new Uint8Array(view.buffer, view.byteOffset, view.byteLength)";
  if (value instanceof Blob) return "use new Uint8Array(await blob.arrayBuffer())";
  const serialize = "serialize it first, for example with json(value) or JSON.stringify(value)";
  return Array.isArray(value) ? `${serialize}, or use publishAll for several messages` : serialize;
}

/** The longest prefix of `text` that has at most `bytesMax` bytes in UTF-8. */
export function truncate(text: string, bytesMax: number): string {
  if (Buffer.byteLength(text) <= bytesMax) return text.toWellFormed();
  // In streaming mode, the decoder holds back a truncated character.
  return new TextDecoder().decode(Buffer.from(text).subarray(0, bytesMax), { stream: true });
}

/** Control characters except the tab, the separators of lines and paragraphs, and the overrides of text direction. */
const CONTROLS = /(?!\t)[\p{Cc}\u2028-\u202e\u2066-\u2069]/gu;

/** Makes text from a message or an error safe for one line of a log. The escapes are JSON's. */
export function escapeControls(text: string): string {
  return text.replace(CONTROLS, (control) =>
    control === "\n" ? "\\n" : `\\u${control.charCodeAt(0).toString(16).padStart(4, "0")}`,
  );
}
