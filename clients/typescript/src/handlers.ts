// Checks of handlers and their results, so that a worker never acks work that has not finished.
//
// A result is searched through arrays, sets, maps and plain objects. Promises are awaited, and their values
// are searched in turn. Work that cannot be awaited is an error. Instances of other classes are data.
// Below a plain object, functions and streams are data too: HTTP clients return such objects as responses.

import { IncomingMessage } from "node:http";
import { Socket } from "node:net";
import { isErrored, isReadable, Readable } from "node:stream";
import { types } from "node:util";

import { invalidArgument } from "./error.js";
import { isThenable } from "./validation.js";

/** A result counts as data if this many nested values hold no work. Its top level is searched in full. */
const NESTED_VALUES_MAX = 10_000;

/** A value to search. `inObject` is true below a plain object. */
interface Entry {
  value: unknown;
  inObject: boolean;
}

/** Throws INVALID_ARGUMENT if the end of a call to `handler` would not be the end of its work. */
export function checkHandler(handler: unknown): void {
  if (typeof handler !== "function")
    throw invalidArgument("the handler must be a function; pass it without calling it");
  if (handler.length > 1)
    throw invalidArgument("the handler gets only the job, not a callback; take one parameter and be async");
  if (types.isGeneratorFunction(handler))
    throw invalidArgument("the handler is a generator function, so a call would not run it; remove the `*`");
}

/** Waits for the work in a handler's result. Throws a TypeError if some of it cannot be awaited. */
export function finish(result: unknown): Promise<void> {
  return search({ value: result, inObject: false }, new Set());
}

/** Searches breadth first, skipping and extending `seen`. */
async function search(root: Entry, seen: Set<unknown>): Promise<void> {
  const entries = [root];
  const pending: Promise<void>[] = [];
  let unfinished: string | undefined;
  let budget = NESTED_VALUES_MAX;
  for (const entry of entries) {
    const { value, inObject } = entry;
    if (!isReference(value) || seen.has(value)) continue;
    if (isThenable(value)) {
      seen.add(value);
      pending.push(Promise.resolve(value).then((resolved) => search({ value: resolved, inObject }, seen)));
      continue;
    }
    unfinished ??= unfinishedKind(value, inObject);
    if (budget <= 0 && pending.length === 0) continue;
    seen.add(value);
    const isPlain = isPlainObject(value);
    for (const item of isPlain ? propertyValues(value) : items(value)) {
      if (entry !== root) budget -= 1;
      if (isReference(item)) entries.push({ value: item, inObject: inObject || isPlain });
    }
  }
  // Await before throwing, because a promise that rejects unobserved would end the process.
  await Promise.all(pending);
  if (unfinished !== undefined)
    throw new TypeError(`the handler returned ${unfinished}, which has not run to its end; finish it first`);
}

function isReference(value: unknown): value is object {
  return typeof value === "function" || (typeof value === "object" && value !== null);
}

/** Whether `value` is an object literal of any realm, or has no prototype. */
function isPlainObject(value: object): boolean {
  const prototype: unknown = Object.getPrototypeOf(value);
  return prototype === null || Object.getPrototypeOf(prototype) === null;
}

/** Does not call getters, which may throw or start work. */
function propertyValues(value: object): unknown[] {
  return Object.keys(value).map((key) => Object.getOwnPropertyDescriptor(value, key)?.value);
}

function items(value: object): Iterable<unknown> {
  if (Array.isArray(value) || types.isSet(value)) return value;
  return types.isMap(value) ? [...value.keys(), ...value.values()] : [];
}

/** Describes unfinished work that cannot be awaited; undefined for any other value. */
function unfinishedKind(value: object, inObject: boolean): string | undefined {
  if (types.isGeneratorObject(value)) return "a generator";
  if (isIterator(value)) return "an iterator";
  if (inObject) return undefined;
  if (typeof value === "function") return "a function";
  return isUnfinishedStream(value) ? "a stream" : undefined;
}

/** Matches built-in and literal iterators. A database cursor has `next` too, but is of its own class. */
function isIterator(value: object): boolean {
  if (!("next" in value) || !(Symbol.iterator in value || Symbol.asyncIterator in value)) return false;
  return isPlainObject(value) || Object.prototype.toString.call(value).includes("Iterator");
}

/** An HTTP response or a socket is a stream too, but nothing obliges a handler to read it. */
function isUnfinishedStream(value: object): boolean {
  if (value instanceof IncomingMessage || value instanceof Socket) return false;
  if (!(value instanceof Readable || value instanceof ReadableStream)) return false;
  // Both functions accept web streams, although their types do not say so.
  return Boolean(isReadable(value as Readable) || isErrored(value as Readable));
}
