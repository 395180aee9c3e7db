// Messages to publish, their targets, and their conversion to protobuf.
//
// Types are checked here, before anything is sent. The server checks limits. The conversion copies
// everything, and every way to publish converts before its first `await`, so callers may reuse their buffers.

import { create, toBinary } from "@bufbuild/protobuf";
import { timestampDate, timestampFromDate } from "@bufbuild/protobuf/wkt";
import { randomUUID } from "node:crypto";
import { types } from "node:util";

import { invalidArgument } from "./error.js";
import { IfExists, type Message as WireMessage, MessageSchema } from "./gen/bbq/v1/message_pb.js";
import type { PublishRequest, PublishResult } from "./gen/bbq/v1/queue_service_pb.js";
import { duration, durationMs } from "./time.js";
import { bodyHint, checkShape, isRecord, type Shape, typeName } from "./validation.js";

/** An upper bound on the bytes that the tags and lengths of a message and its body add to a request. */
const FRAME_BYTES = 12;

/** A message to publish. */
export interface Message {
  /** The payload, opaque to the server. A string is sent as UTF-8. At most 4,000 KiB by default. */
  body: string | Uint8Array;
  /** Metadata: at most 64 entries and 64 KiB. Keys that start with `bbq-` are reserved. */
  attributes?: Record<string, string>;
  /** Messages of one key keep their order in a `by-key` queue. At most 256 bytes. */
  orderingKey?: string;
  /** In an `unordered` queue, a heavy key does not delay light ones. At most 256 bytes. */
  fairnessKey?: string;
  /** 0 (the default) to 9; higher is delivered first. */
  priority?: number;
  /** The time before the message becomes deliverable, at most 10 years. Default: none. */
  delayMs?: number;
  /** When the message becomes deliverable by the server's clock, within 10 years. Not with `delayMs`. */
  deliverAt?: Date;
  /** How long the message may wait for delivery. Default: the queue's setting. */
  timeToLiveMs?: number;
  /** Messages with the same id are stored once within the queue's deduplication window. At most 256 bytes. */
  deduplicationId?: string;
  /**
   * Names the message in its queue, for `getMessage` and `cancelMessage`. At most 256 bytes. While a message
   * with this id is unfinished, another is not stored, and its publish says `duplicate`.
   */
  id?: string;
  /**
   * Takes the place of an unfinished message with the same `id`. A running one may finish first, but is not
   * retried. Default: false.
   */
  replace?: boolean;
  /**
   * The type of the job, such as `send_invoice`, for a queue that carries several. It is shown in lists, logs
   * and spans. At most 128 bytes, without control characters.
   */
  kind?: string;
}

const MESSAGE: Shape<Message> = {
  body: "checked by the caller",
  attributes: "an object with string values",
  orderingKey: "a string",
  fairnessKey: "a string",
  priority: "a number",
  delayMs: "a number",
  deliverAt: "a valid Date",
  timeToLiveMs: "a number",
  deduplicationId: "a string",
  id: "a string",
  replace: "a boolean",
  kind: "a string",
};

/** Holds a copy of a generated id. A symbol key survives `{ ...message }`, and JSON leaves it out. */
const GENERATED_ID = Symbol.for("bbq-client.generatedId");

/** Gives the message a random id. */
export function generateId(message: Message): void {
  message.id = randomUUID();
  Reflect.set(message, GENERATED_ID, message.id);
}

/** Whether the message's id is from `generateId`, and not the application's choice. */
export function hasGeneratedId(message: Message): boolean {
  return GENERATED_ID in message && message[GENERATED_ID] === message.id;
}

/** A whole message, or its body alone. */
export type Publishable = Message | string | Uint8Array;

/** A queue name, or a topic whose bindings match the routing key. */
export type Target = string | { topic: string; routingKey?: string };

/** A publish confirmation. */
export interface Published {
  /** The message's sequence number in its queue; 0 for a topic. */
  sequence: bigint;
  /**
   * Whether nothing was stored, because an earlier message had the same `deduplicationId`, or an unfinished
   * one has the same `id`. `sequence` is then that message's.
   */
  duplicate: boolean;
  /** For a topic: the queues that got the message, with its sequence there. Empty if it was discarded. */
  routed: { queue: string; sequence: bigint }[];
}

/** Throws INVALID_ARGUMENT unless `to` is a queue name or a topic. */
export function checkTarget(to: Target): void {
  if (typeof to === "string") return;
  if (!isRecord(to))
    throw invalidArgument(`the target must be a queue name or { topic }, got ${typeName(to)}`);
  checkShape("the topic target", to, { topic: "a string", routingKey: "a string" }, ["topic"]);
}

/** A target that the caller can no longer change. */
export function copyTarget(to: Target): Target {
  return typeof to === "string" ? to : { topic: to.topic, routingKey: to.routingKey ?? "" };
}

/** The target, for a message to the user. */
export function describeTarget(to: Target): string {
  return typeof to === "string" ? to : `the topic ${to.topic}`;
}

/** Returns `publishable` as a whole message. Throws INVALID_ARGUMENT if it is not one. */
export function checkMessage(publishable: Publishable): Message {
  const message = checkTypes(publishable);
  const { body, attributes = {}, orderingKey = "", fairnessKey = "", deduplicationId = "" } = message;
  if (typeof body === "string") checkText("body", body);
  else checkAttached(body);
  for (const [key, value] of Object.entries(attributes)) {
    checkText("attributes", key);
    checkText("attributes", value);
  }
  checkText("orderingKey", orderingKey);
  checkText("fairnessKey", fairnessKey);
  checkText("deduplicationId", deduplicationId);
  checkText("id", message.id ?? "");
  checkText("kind", message.kind ?? "");
  return message;
}

/** Encoding would silently replace a lone surrogate with U+FFFD. */
function checkText(field: keyof Message, text: string): void {
  if (text.isWellFormed()) return;
  throw invalidArgument(`\`${field}\` has a lone surrogate, which UTF-8 cannot encode; use toWellFormed()`);
}

/** A detached array looks empty, but its methods throw. */
function checkAttached(body: Uint8Array): void {
  try {
    body.at(0);
  } catch {
    throw invalidArgument("`body` is detached from its buffer; publish it before transferring the buffer");
  }
}

function checkTypes(publishable: Publishable): Message {
  if (isBody(publishable)) return { body: publishable };
  if (!isRecord(publishable)) {
    const expected = "a message must be a string, a Uint8Array or { body }";
    throw invalidArgument(`${expected}, got ${typeName(publishable)}; ${bodyHint(publishable)}`);
  }
  const { body } = publishable;
  if (body === undefined) {
    const keys = Object.keys(publishable).slice(0, 8).join(", ") || "none";
    throw invalidArgument(`the message has no \`body\` (its keys: ${keys}); ${bodyHint(publishable)}`);
  }
  if (!isBody(body)) {
    throw invalidArgument(
      `\`body\` must be a string or a Uint8Array, got ${typeName(body)}; ${bodyHint(body)}`,
    );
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
  if (!Array.isArray(messages))
    throw invalidArgument(`expected an array of messages, got ${typeName(messages)}`);
  // Unlike `map`, this visits the holes of a sparse array.
  return Array.from(messages, wireMessage);
}

export function wireTarget(to: Target): Pick<PublishRequest, "target" | "routingKey"> {
  if (typeof to === "string") return { target: { case: "queue", value: to }, routingKey: "" };
  return { target: { case: "topic", value: to.topic }, routingKey: to.routingKey ?? "" };
}

/** Converts the result of a stored message to a plain object. */
export function published({ sequence, duplicate, routed }: PublishResult): Published {
  return { sequence, duplicate, routed: routed.map(({ queue, sequence }) => ({ queue, sequence })) };
}

/** Checks a message and copies it into a protobuf message. */
export function wireMessage(publishable: Publishable): WireMessage {
  const message = checkMessage(publishable);
  const { body } = message;
  const wire = create(MessageSchema, {
    // Small buffers come from a pool, which is several times faster than allocating a Uint8Array.
    body: Buffer.from(body),
    attributes: { ...message.attributes },
    orderingKey: message.orderingKey ?? "",
    fairnessKey: message.fairnessKey ?? "",
    priority: message.priority ?? 0,
    deduplicationId: message.deduplicationId ?? "",
    id: message.id ?? "",
    kind: message.kind ?? "",
  });
  if (message.replace) wire.ifExists = IfExists.REPLACE;
  if (message.deliverAt !== undefined) wire.deliverAt = timestampFromDate(message.deliverAt);
  if (message.delayMs !== undefined) wire.delay = duration(message.delayMs);
  if (message.timeToLiveMs !== undefined) wire.timeToLive = duration(message.timeToLiveMs);
  return wire;
}

/** The inverse of `wireMessage`. */
export function plainMessage(wire: WireMessage): Message & { body: Uint8Array } {
  return {
    body: wire.body,
    attributes: { ...wire.attributes },
    orderingKey: wire.orderingKey,
    fairnessKey: wire.fairnessKey,
    priority: wire.priority,
    deduplicationId: wire.deduplicationId,
    id: wire.id,
    kind: wire.kind,
    replace: wire.ifExists === IfExists.REPLACE,
    ...(wire.deliverAt && { deliverAt: timestampDate(wire.deliverAt) }),
    ...(wire.delay && { delayMs: durationMs(wire.delay) }),
    ...(wire.timeToLive && { timeToLiveMs: durationMs(wire.timeToLive) }),
  };
}

/** The message's size in a request, including framing. Throws INVALID_ARGUMENT if it cannot be encoded. */
export function encodedBytes(message: WireMessage): number {
  const { body, attributes, orderingKey, fairnessKey, priority, deduplicationId } = message;
  const { delay, deliverAt, timeToLive, id, ifExists, kind } = message;
  const hasKeys = orderingKey || fairnessKey || deduplicationId || id || kind;
  const hasOptions = hasKeys || priority !== 0 || delay || deliverAt || timeToLive || ifExists;
  if (!hasOptions && Object.keys(attributes).length === 0) return body.length + FRAME_BYTES;
  try {
    // Encode without the body, to avoid copying it.
    return toBinary(MessageSchema, { ...message, body: new Uint8Array() }).length + body.length + FRAME_BYTES;
  } catch (error) {
    throw invalidArgument(error);
  }
}
