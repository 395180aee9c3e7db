// A task's arguments as JSON, and the types that say what JSON does; see "Wire format" in docs/reference/tasks.md.
//
// Invariant: an argument reaches the task as it was passed, or the enqueue fails. Only a property or a
// trailing argument that is `undefined` is left out, and a bigint becomes a `number` if that holds it.

import { invalidArgument, rootMessage } from "../error.js";
import { Permanent } from "../failure.js";
import { isPlainObject } from "../handlers.js";
import { checkValue, parseJson } from "../json.js";
import type { Message } from "../message.js";
import { isRecord, typeName } from "../validation.js";

type Primitive = string | number | boolean | null;
type Callable = (...args: never) => unknown;

/**
 * `T`, with `never` for each part that JSON would change. That includes methods, so a Date or a Map is not
 * assignable to it. Arrays are not mapped like tuples, because a recursive type would then expand without end.
 * A bigint may arrive as a number, so `Whole`, the union that it is in, must have both.
 */
type Unchanged<T, Whole = T> = unknown extends T
  ? T
  : T extends Primitive | undefined | void | (number extends Whole ? bigint : never)
    ? T
    : T extends bigint | symbol | Callable
      ? never
      : T extends readonly unknown[]
        ? T[number][] extends T
          ? readonly Unchanged<Exclude<T[number], undefined>>[]
          : { [Index in keyof T]: Unchanged<T[Index]> }
        : { [Key in keyof T]: Key extends symbol ? never : Unchanged<T[Key]> };

/** Requires nothing of a function whose parameters `Args` are JSON, and the impossible of any other. */
export type TakesJson<Args extends unknown[]> = [Args] extends [
  { [Index in keyof Args]: Unchanged<Args[Index]> },
]
  ? unknown
  : {
      "a task's parameters must be JSON, without a Date, Map, Set or function; a bigint must be `number | bigint`": never;
    };

/** The values for which `Job.result` throws `ResultLost`. Promises and typed arrays have a `toStringTag`. */
type NotJson =
  | symbol
  | Callable
  | RegExp
  | ReadonlyMap<unknown, unknown>
  | ReadonlySet<unknown>
  | { readonly [Symbol.toStringTag]: string };

/**
 * The type of a task's result `T` after JSON has carried it. `toJSON` applies, so a Date becomes a string, and an
 * instance of a class loses its methods. A value that JSON cannot hold, such as a Map, is `never`.
 */
export type AfterJson<T> = unknown extends T
  ? T
  : T extends Primitive | undefined | void
    ? T
    : T extends bigint
      ? number | bigint
      : T extends { toJSON(...args: never): infer Json }
        ? AfterJson<Json>
        : T extends NotJson
          ? never
          : T extends readonly unknown[]
            ? T[number][] extends T
              ? AfterJson<T[number]>[]
              : { [Index in keyof T]: AfterJson<T[Index]> }
            : { [Key in keyof T as DataKey<Key, T[Key]>]: AfterJson<T[Key]> };

/** `Key`, unless it is a symbol or names a method. */
type DataKey<Key, Value> = Key extends symbol
  ? never
  : unknown extends Value
    ? Key
    : [Value] extends [Callable]
      ? never
      : Key;

export function encodeCall(task: string, args: unknown[], options: Omit<Message, "body" | "kind">): Message {
  const attributes = { "content-type": "application/json", ...options.attributes };
  return { body: encodeArguments(task, args), kind: task, ...options, attributes };
}

function encodeArguments(task: string, given: unknown[]): string {
  const args = [...given];
  while (args.length > 0 && args.at(-1) === undefined) args.pop();
  try {
    checkUnchanged(args, "args", []);
    return JSON.stringify({ args }, withoutToJson);
  } catch (error) {
    throw invalidArgument(`task ${task} takes only JSON: ${rootMessage(error)}; nothing was stored`);
  }
}

/** Many programs give `BigInt.prototype` a `toJSON`, which would turn the argument into a string. */
function withoutToJson(this: Record<string, unknown>, key: string): unknown {
  return checkValue.call(this, key, this[key]);
}

function checkUnchanged(value: unknown, path: string, parents: unknown[]): void {
  if (value === null || ["string", "boolean", "bigint"].includes(typeof value) || Number.isFinite(value))
    return;
  if (parents.includes(value)) throw new TypeError(`${path} contains itself`);
  const chain = [...parents, value];
  if (Array.isArray(value) && value.constructor.name === "Array") {
    for (const [index, item] of value.entries()) checkUnchanged(item, `${path}[${index}]`, chain);
  } else if (isRecord(value) && isPlainObject(value)) {
    if (Object.getOwnPropertySymbols({ ...value }).length > 0)
      throw new TypeError(`${path} has a symbol key`);
    for (const [key, item] of Object.entries(value))
      if (item !== undefined) checkUnchanged(item, `${path}.${key}`, chain);
  } else {
    const type = typeof value === "object" ? `an instance of ${value.constructor?.name}` : typeName(value);
    throw new TypeError(`${path} is ${type}`);
  }
}

/**
 * Keyword arguments become one last argument. The arguments beyond `parameters` are left out if all are zero.
 * Throws `Permanent` if the body is not in the wire format.
 */
export function decodeArguments(body: Uint8Array, parameters = Infinity): unknown[] {
  const call = body.length === 0 ? {} : parseJson(body);
  if (isRecord(call) && ("args" in call || "kwargs" in call || Object.keys(call).length === 0)) {
    const args = call["args"] ?? [];
    const kwargs = call["kwargs"] ?? {};
    if (Array.isArray(args) && isRecord(kwargs)) {
      const all = Object.keys(kwargs).length > 0 ? [...args, kwargs] : args;
      return all.slice(parameters).every(isZero) ? all.slice(0, parameters) : all;
    }
  }
  throw new Permanent('the body of a task must be empty, or like {"args": [7], "kwargs": {"name": "Ada"}}');
}

/** Whether a worker ignores this value of an unknown argument; see docs/reference/tasks.md. */
function isZero(value: unknown): boolean {
  if (Array.isArray(value)) return value.length === 0;
  if (isRecord(value)) return Object.values(value).every(isZero);
  // The string is the zero of Go's `time.Time`.
  return !value || value === "0001-01-01T00:00:00Z";
}
