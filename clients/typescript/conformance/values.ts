// Answers the requests of clients/conformance/values.md.

import { createInterface } from "node:readline";

import { BbqError, json, type Message, Permanent } from "../src/index.js";
import { wireMessage } from "../src/message.js";
import { decodeArguments, encodeCall } from "../src/tasks/codec.js";
import { TestDelivery } from "../src/testing.js";

/** JavaScript has no such type or value. */
class Absent extends Error {}

/** Removes one value from the start of `words`. */
function build(words: string[]): unknown {
  const [tag, rest = ""] = words.shift()!.split(":");
  const several = <T>(item: () => T): T[] => Array.from({ length: Number(rest) }, item);
  switch (tag) {
    case "null":
      return null;
    case "bool":
      return rest === "true";
    case "int":
      return Number.isSafeInteger(Number(rest)) ? Number(rest) : BigInt(rest);
    case "float":
      return Number(rest);
    case "text":
      return String.fromCodePoint(...rest.split(",").filter(Boolean).map(Number));
    case "list":
      return several(() => build(words));
    case "map": {
      const entries = several((): [unknown, unknown] => [build(words), build(words)]);
      return entries.every(([key]) => typeof key === "string")
        ? Object.fromEntries(entries)
        : new Map(entries);
    }
    default:
      throw new Absent();
  }
}

function describe(value: unknown): string {
  if (value === null) return "null:";
  if (typeof value === "boolean") return `bool:${value}`;
  if (typeof value === "bigint") return `int:${value}`;
  if (typeof value === "number") return `float:${Object.is(value, -0) ? "-0" : value}`;
  if (typeof value === "string") return `text:${Array.from(value, (each) => each.codePointAt(0)).join()}`;
  if (Array.isArray(value)) return [`list:${value.length}`, ...value.map(describe)].join(" ");
  const entries = Object.entries(value as object);
  return [`map:${entries.length}`, ...entries.flat().map(describe)].join(" ");
}

function message(way: string | undefined, value: unknown): Message {
  if (way === "argument") return encodeCall("values", [value], {});
  return way === "body" ? json(value) : { body: value as string };
}

function answer([verb, way, type, ...words]: string[]): string {
  if (type !== "any") throw new Absent();
  if (verb === "send") return Buffer.from(wireMessage(message(way, build(words))).body).toString("hex");
  const job = new TestDelivery(Buffer.from(words[0]!, "hex"));
  if (way === "argument") return describe(decodeArguments(job.body)[0]);
  return describe(way === "body" ? job.json() : job.text());
}

for await (const line of createInterface({ input: process.stdin })) {
  try {
    console.log(`ok ${answer(line.split(" "))}`);
  } catch (error) {
    if (error instanceof Absent) console.log("absent");
    else if (error instanceof BbqError || error instanceof Permanent) console.log("refused");
    else throw error;
  }
}
