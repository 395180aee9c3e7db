// Running a handler and its middleware to the end, so that a worker never acks work that has not finished.
//
// A result is searched through arrays, sets, maps and plain objects. Promises are awaited, and their values
// are searched in turn. Work that cannot be awaited is an error. Instances of other classes are data.
// Below a plain object, functions and streams are data too: HTTP clients return such objects as responses.

import { ChildProcess } from "node:child_process";
import { IncomingMessage } from "node:http";
import { Socket } from "node:net";
import { isErrored, isReadable, Readable } from "node:stream";
import { types } from "node:util";
import { Worker } from "node:worker_threads";

import type { Delivery } from "./delivery.js";
import { invalidArgument, isError } from "./error.js";
import { isThenable } from "./validation.js";

/**
 * Processes a message. It is acked on return and nacked on a throw, unless it is settled or its lease is
 * lost. If it has an `id`, the return value is its result; see `Delivery.setResult`.
 */
export type Handler = (job: Delivery) => unknown;

/**
 * Wraps a handler. `next` runs the inner middleware and the handler, and settles when their work has ended.
 * The middleware's own end decides: it can catch an error, throw another, or skip the handler. If it
 * ignores the result of `next`, or ends before the handler does, the handler's failure still counts.
 */
export type Middleware = (job: Delivery, next: () => Promise<void>) => unknown;

/** A handler that resolves when all of its work has succeeded, and otherwise rejects. */
export type Run = (job: Delivery) => Promise<void>;

/** A result counts as data if this many nested values hold no work. Its top level is searched in full. */
const NESTED_VALUES_MAX = 10_000;

/** A value to search. `inObject` is true below a plain object. */
interface Entry {
  value: unknown;
  inObject: boolean;
}

/** Wraps `handler`; the first middleware is the outermost. Throws INVALID_ARGUMENT if one is unusable. */
export function withMiddleware(handler: Handler, middleware: Middleware[] = []): Run {
  checkHandler(handler);
  return middleware.reduceRight<Run>(wrap, async (job) => {
    const result = await handler(job);
    if (result === undefined) return;
    await finishResult(result);
    job.setResult(result);
  });
}

export function wrap(inner: Run, middleware: Middleware): Run {
  if (typeof middleware !== "function" || middleware.length > 2 || types.isGeneratorFunction(middleware))
    throw invalidArgument("a middleware must be a function like async (job, next) => { await next(); }");
  return async (job) => {
    const running = new Set<Promise<void>>();
    const ignored = new Set<Promise<void>>();
    const next = () => {
      const call = inner(job);
      const onEnd = () => running.delete(call);
      call.then(onEnd, onEnd);
      running.add(call);
      ignored.add(call);
      return watched(call, () => ignored.delete(call));
    };
    try {
      const result = await middleware(job, next);
      if (result !== undefined) await finishResult(result);
      // A middleware that has not waited for the handler's end cannot have overruled it.
      await Promise.all([...running, ...ignored]);
    } finally {
      // The handler owns its slot, even if the middleware has failed.
      if (running.size > 0) await Promise.allSettled(running);
    }
  };
}

/** A thenable that calls `onUse` when somebody takes its failure. `await` skips a native promise's `then`. */
function watched<T>(promise: Promise<T>, onUse: () => void): Promise<T> {
  const use = () => {
    onUse();
    return promise;
  };
  // These only pass the failure on, to a promise that may be dropped in turn.
  const follow = <U>(chained: Promise<U>) => {
    chained.catch(() => {});
    return watched(chained, onUse);
  };
  return {
    then: (onValue, onError) =>
      onError ? use().then(onValue, onError) : follow(promise.then(onValue, onError)),
    catch: (onError) => use().catch(onError),
    finally: (onEnd) => follow(promise.finally(onEnd)),
    [Symbol.toStringTag]: "Promise",
  };
}

/** Waits for the work that a handler or middleware has returned. Throws if it has returned an error. */
export function finishResult(result: unknown): Promise<void> {
  if (isError(result)) throw result;
  return search({ value: result, inObject: false }, new Set());
}

/** Throws INVALID_ARGUMENT if the end of a call to `handler` would not be the end of its work. */
function checkHandler(handler: unknown): void {
  if (typeof handler !== "function")
    throw invalidArgument("the handler must be a function; pass it without calling it");
  if (handler.length > 1)
    throw invalidArgument("the handler gets only the job, not a callback; take one parameter and be async");
  if (types.isGeneratorFunction(handler))
    throw invalidArgument("the handler is a generator function, so a call would not run it; remove the `*`");
}

/**
 * Waits for the work in a handler's result. Throws a TypeError if some of it cannot be awaited. Searches
 * breadth first, skipping and extending `seen`.
 */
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
      const searched = Promise.resolve(value).then((resolved) => search({ value: resolved, inObject }, seen));
      // If a later value throws when it is inspected, a rejection of this one must not end the process.
      searched.catch(() => {});
      pending.push(searched);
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
  await Promise.all(pending);
  // Only now, because one of the promises may have waited for its end.
  unfinished ??= entries.map(({ value }) => runningKind(value)).find((kind) => kind !== undefined);
  if (unfinished !== undefined)
    throw new TypeError(`the handler returned ${unfinished}, which has not run to its end; finish it first`);
}

function isReference(value: unknown): value is object {
  return typeof value === "function" || (typeof value === "object" && value !== null);
}

/** Whether `value` is an object literal of any realm, or has no prototype. */
export function isPlainObject(value: object): boolean {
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

/** Describes a process or thread that is still running; undefined for any other value. */
function runningKind(value: unknown): string | undefined {
  if (value instanceof ChildProcess && value.exitCode === null && value.signalCode === null)
    return "a child process";
  return value instanceof Worker && value.threadId !== -1 ? "a worker thread" : undefined;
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
