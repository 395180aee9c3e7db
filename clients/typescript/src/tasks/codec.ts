// A task's arguments as JSON; see "Wire format" in docs/reference/tasks.md.
//
// Invariant: an argument reaches the task as it was passed, or the enqueue fails. Only a property or a
// trailing argument that is `undefined` is left out.

import { invalidArgument, rootMessage } from "../error.js";
import { Permanent } from "../failure.js";
import { isPlainObject } from "../handlers.js";
import { parseJson } from "../json.js";
import type { Message } from "../message.js";
import { isRecord, typeName } from "../validation.js";

export function encodeCall(task: string, args: unknown[], options: Omit<Message, "body" | "kind">): Message {
  const attributes = { "content-type": "application/json", ...options.attributes };
  return { body: encodeArguments(task, args), kind: task, ...options, attributes };
}

function encodeArguments(task: string, given: unknown[]): string {
  const args = [...given];
  while (args.length > 0 && args.at(-1) === undefined) args.pop();
  try {
    // First, because it detects cycles.
    const body = JSON.stringify({ args });
    checkUnchanged(args, "args");
    return body;
  } catch (error) {
    throw invalidArgument(`task ${task} takes only JSON: ${rootMessage(error)}; nothing was stored`);
  }
}

function checkUnchanged(value: unknown, path: string): void {
  if (value === null || typeof value === "string" || typeof value === "boolean" || Number.isFinite(value))
    return;
  if (Array.isArray(value) && value.constructor.name === "Array") {
    for (const [index, item] of value.entries()) checkUnchanged(item, `${path}[${index}]`);
  } else if (isRecord(value) && isPlainObject(value)) {
    if (Object.getOwnPropertySymbols({ ...value }).length > 0)
      throw new TypeError(`${path} has a symbol key`);
    for (const [key, item] of Object.entries(value))
      if (item !== undefined) checkUnchanged(item, `${path}.${key}`);
  } else {
    const type = typeof value === "object" ? `an instance of ${value.constructor?.name}` : typeName(value);
    throw new TypeError(`${path} is ${type}`);
  }
}

/** Keyword arguments become one last argument. Throws `Permanent` if the body is not in the wire format. */
export function decodeArguments(body: Uint8Array): unknown[] {
  const call = body.length === 0 ? {} : parseJson(body);
  if (isRecord(call) && ("args" in call || "kwargs" in call || Object.keys(call).length === 0)) {
    const args = call["args"] ?? [];
    const kwargs = call["kwargs"] ?? {};
    if (Array.isArray(args) && isRecord(kwargs))
      return Object.keys(kwargs).length > 0 ? [...args, kwargs] : args;
  }
  throw new Permanent('the body of a task must be empty, or like {"args": [7], "kwargs": {"name": "Ada"}}');
}
