// Messages, as a producer hands them over, and where they go.
//
// Types are checked here; the server checks limits.

import { create, toBinary } from "@bufbuild/protobuf";
import { types } from "node:util";

import { unsendable } from "./error.js";
import { type Message as WireMessage, MessageSchema } from "./gen/bbq/v1/message_pb.js";
import type { PublishRequest, PublishResult } from "./gen/bbq/v1/queue_service_pb.js";
import { duration } from "./time.js";
import { bodyHint, checkShape, isRecord, type Shape, typeName } from "./validation.js";

/** The most that the tags and lengths of a message and its body take. */
const FRAME_BYTES = 12;

/** A message: a body and what goes with it. */
export interface Message {
  /** The payload, opaque to the server; text goes as UTF-8. At most 4 MiB unless the server says otherwise. */
  body: string | Uint8Array;
  /** Small facts: at most 64 entries and 64 KiB in all. Keys that begin with `bbq-` are the server's. */
  attributes?: Record<string, string>;
  /** Messages of one key keep their order in a `by-key` queue. At most 256 bytes. */
  orderingKey?: string;
  /** 0 to 9; higher goes first. */
  priority?: number;
  /** How long the message waits before it can be delivered. */
  delayMs?: number;
  /** How long the message may wait to be delivered. */
  timeToLiveMs?: number;
  /** The same id within the queue's deduplication window is stored once. At most 256 bytes. */
  deduplicationId?: string;
}

const MESSAGE: Shape<Message> = {
  body: "checked by the caller",
  attributes: "an object with string values",
  orderingKey: "a string",
  priority: "a number",
  delayMs: "a number",
  timeToLiveMs: "a number",
  deduplicationId: "a string",
};

/** A whole message, or its body alone. */
export type Publishable = Message | string | Uint8Array;

/** Where messages go: a queue, by its name, or a topic, whose bindings match the routing key. */
export type Target = string | { topic: string; routingKey?: string };

/** What became of one published message. */
export interface Published {
  /** The message's number in its queue; 0 for a topic. */
  sequence: bigint;
  /** A message with the same deduplication id was there before; `sequence` is its number. */
  duplicate: boolean;
  /** For a topic: the queues that took the message, with its number there. Empty if no binding matches. */
  routed: { queue: string; sequence: bigint }[];
}

/** Throws INVALID_ARGUMENT unless `to` is a queue name or a topic. */
export function checkTarget(to: Target): void {
  if (typeof to === "string") return;
  if (!isRecord(to)) throw unsendable(`the target must be a queue name or { topic }, got ${typeName(to)}`);
  checkShape("the topic target", to, { topic: "a string", routingKey: "a string" }, ["topic"]);
}

/** Returns `publishable` as a whole message. Throws INVALID_ARGUMENT if it is not one. */
export function checkMessage(publishable: Publishable): Message {
  if (isBody(publishable)) return { body: publishable };
  if (!isRecord(publishable)) {
    const expected = "a message must be a string, a Uint8Array or { body }";
    throw unsendable(`${expected}, got ${typeName(publishable)}; ${bodyHint(publishable)}`);
  }
  const { body } = publishable;
  if (body === undefined) {
    const keys = Object.keys(publishable).slice(0, 8).join(", ") || "none";
    throw unsendable(`the message has no \`body\` (its keys: ${keys}); ${bodyHint(publishable)}`);
  }
  if (!isBody(body)) {
    throw unsendable(`\`body\` must be a string or a Uint8Array, got ${typeName(body)}; ${bodyHint(body)}`);
  }
  checkShape<Message>("the message", publishable, MESSAGE);
  return publishable;
}

function isBody(value: unknown): value is string | Uint8Array {
  // Unlike `instanceof`, this accepts arrays of another realm, such as Jest's.
  return typeof value === "string" || types.isUint8Array(value);
}

/** Checks the target and converts a batch. Throws INVALID_ARGUMENT if any part is invalid. */
export function wireMessages(to: Target, messages: Publishable[]): WireMessage[] {
  checkTarget(to);
  if (!Array.isArray(messages)) throw unsendable(`expected an array of messages, got ${typeName(messages)}`);
  // Unlike `map`, this visits the holes of a sparse array.
  return Array.from(messages, wireMessage);
}

/** A target for the wire. */
export function wireTarget(to: Target): Pick<PublishRequest, "target" | "routingKey"> {
  if (typeof to === "string") return { target: { case: "queue", value: to }, routingKey: "" };
  return { target: { case: "topic", value: to.topic }, routingKey: to.routingKey ?? "" };
}

/** What the server says of a publish, in plain objects. */
export function published(results: PublishResult[]): Published[] {
  return results.map(({ sequence, duplicate, routed }) => ({
    sequence,
    duplicate,
    routed: routed.map(({ queue, sequence }) => ({ queue, sequence })),
  }));
}

/** A message for the wire. */
export function wireMessage(publishable: Publishable): WireMessage {
  const message = checkMessage(publishable);
  const wire = create(MessageSchema, {
    body: typeof message.body === "string" ? new TextEncoder().encode(message.body) : message.body,
    attributes: message.attributes ?? {},
    orderingKey: message.orderingKey ?? "",
    priority: message.priority ?? 0,
    deduplicationId: message.deduplicationId ?? "",
  });
  if (message.delayMs !== undefined) wire.delay = duration(message.delayMs);
  if (message.timeToLiveMs !== undefined) wire.timeToLive = duration(message.timeToLiveMs);
  return wire;
}

/** What a message takes in a request, its frame included. Throws for what is no message of the protocol. */
export function encodedBytes(message: WireMessage): number {
  const { body, ...rest } = message;
  try {
    // Without the body, which would only be copied.
    return toBinary(MessageSchema, { ...rest, body: new Uint8Array() }).length + body.length + FRAME_BYTES;
  } catch (error) {
    throw unsendable(error);
  }
}
