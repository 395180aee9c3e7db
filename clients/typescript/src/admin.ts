// The control plane: the generated AdminService client, and `ensureQueue` on top of it.
//
// Its unary calls get the same deadlines, retries and errors as all other calls of the client.

import {
  create,
  type DescField,
  type DescMethodServerStreaming,
  type DescMethodUnary,
  type MessageInitShape,
  type MessageShape,
} from "@bufbuild/protobuf";

import type { Connection } from "./connection.js";
import { BbqError, rootMessage, invalidArgument, withCallerStack } from "./error.js";
import { AdminService, type WatchStatsResponse } from "./gen/bbq/v1/admin_service_pb.js";
import {
  DeliveryMode,
  Durability,
  Ordering,
  Overflow,
  type QueueSettings as WireSettings,
  QueueSettingsSchema,
} from "./gen/bbq/v1/queue_pb.js";
import { duration, now } from "./time.js";
import { isRecord } from "./validation.js";

type Methods = typeof AdminService.method;
type Request<Name extends keyof Methods> = MessageInitShape<Methods[Name]["input"]>;
type Response<Name extends keyof Methods> = MessageShape<Methods[Name]["output"]>;

/** All calls of AdminService, as generated. A stream has no deadline; it runs until `signal` aborts. */
export type AdminClient = {
  [Name in keyof Methods]: Methods[Name]["methodKind"] extends "unary"
    ? (request: Request<Name>) => Promise<Response<Name>>
    : (request: Request<Name>, options?: { signal?: AbortSignal }) => AsyncIterable<Response<Name>>;
};

/** Creates the AdminService client for a connection. */
export function adminClient(connection: Connection, timeoutMs: number): AdminClient {
  const unary = (method: DescMethodUnary) => (request: never) =>
    withCallerStack(connection.unary(method, request, now() + timeoutMs));
  const stream =
    (method: DescMethodServerStreaming) => (request: never, options?: { signal?: AbortSignal }) =>
      connection.stream(method, request, options?.signal);
  const calls = Object.values(AdminService.method).map((method) => [
    method.localName,
    method.methodKind === "unary" ? unary(method) : stream(method),
  ]);
  const client = Object.fromEntries(calls) as AdminClient;
  return { ...client, watchStats: (...args) => withoutHeartbeats(client.watchStats(...args)) };
}

/** Drops the heartbeats, which have no timestamp. */
async function* withoutHeartbeats(
  responses: AsyncIterable<WatchStatsResponse>,
): AsyncIterable<WatchStatsResponse> {
  for await (const response of responses) if (response.sampledAt !== undefined) yield response;
}

/**
 * A queue's settings. An omitted one keeps its value, or has its default in a new queue. `null` resets it.
 */
export interface QueueSettings {
  /** The delivery order. Default: `unordered`. It can change only while the queue is empty. */
  ordering?: "unordered" | "fifo" | "by-key" | null;
  /** The delivery guarantee. Default: `at-least-once`. It can change only while the queue is empty. */
  delivery?: "at-least-once" | "at-most-once" | null;
  /** What a confirmed message survives: a power failure (`synced`, the default) or only a server crash. */
  durability?: "synced" | "buffered" | null;
  /** The lease duration: 1 s to 12 h. Default: 30 s. */
  leaseDurationMs?: number | null;
  /** A message is dead-lettered after this many attempts; 0 is no limit. Default: 25 if unordered, else 0. */
  maxAttempts?: number | null;
  /** The delay before a retry. Default: 1 s, doubling up to 1 h. An `initialMs` of 0 means none. */
  retryBackoff?: { initialMs: number; multiplier?: number; maxMs?: number } | null;
  /** The queue that receives dead letters. Default: `NAME.dead`. */
  deadLetterQueue?: string | null;
  /** How long a message may wait for delivery. Default: no limit. */
  timeToLiveMs?: number | null;
  /** The maximum number of messages in the queue. Default: no limit. */
  maxMessages?: number | null;
  /** The maximum size of the queue. Default: no limit. */
  maxBytes?: number | null;
  /** Whether a full queue rejects publishes (the default) or drops its oldest messages. */
  overflow?: "reject" | "drop-oldest" | null;
  /** How long deduplication ids are remembered, at most 24 h. Default: no deduplication. */
  deduplicationWindowMs?: number | null;
  /** Whether only one consumer at a time gets messages, while the others stand by. */
  singleActiveConsumer?: boolean | null;
  /** A paused queue accepts publishes but delivers nothing. */
  paused?: boolean | null;
  /** Free text, at most 256 bytes. */
  description?: string | null;
  /** The longest time from a delivery to its settlement, however it is extended. Default: no limit. */
  processingTimeoutMs?: number | null;
  /** The time from a publish until its message becomes ready. Default: none. */
  delayMs?: number | null;
  /** Whether dead letters are deleted instead of kept. */
  discardDeadLetters?: boolean | null;
  /** Whether a message whose time to live has passed becomes a dead letter instead of being deleted. */
  deadLetterExpired?: boolean | null;
  /** At most `messages` deliveries per `periodMs` (default 1 s), `burst` at once (1). Default: no limit. */
  rateLimit?: { messages: number; periodMs?: number; burst?: number } | null;
  /** Like `rateLimit`, for each `fairnessKey` of an unordered queue. Messages without a key are not limited. */
  rateLimitPerKey?: { messages: number; periodMs?: number; burst?: number } | null;
  /** The maximum number of leased messages across all consumers. Default, and 0: no limit. */
  maxInFlight?: number | null;
  /** The maximum number of leased messages with the same `fairnessKey`. Default, and 0: no limit. */
  maxInFlightPerKey?: number | null;
  /**
   * After `failures` different messages have failed in a row, the queue delivers only probes, at most
   * `maxProbeIntervalMs` (1 s) apart, until one is acked or `maxOpenMs` (1 h) has passed. Default: none.
   */
  circuitBreaker?: { failures: number; maxProbeIntervalMs?: number; maxOpenMs?: number } | null;
  /** How long the outcome of a message with an `id` is kept: 1 s to 365 days. Default: 3 days. */
  outcomeRetentionMs?: number | null;
}

const ORDERING = { unordered: Ordering.UNORDERED, fifo: Ordering.FIFO, "by-key": Ordering.BY_KEY };
const DELIVERY = { "at-least-once": DeliveryMode.AT_LEAST_ONCE, "at-most-once": DeliveryMode.AT_MOST_ONCE };
const DURABILITY = { synced: Durability.SYNCED, buffered: Durability.BUFFERED };
const OVERFLOW = { reject: Overflow.REJECT, "drop-oldest": Overflow.DROP_OLDEST };

type Init = MessageInitShape<typeof QueueSettingsSchema>;

/** Converts each setting. The protobuf field has the same name without the `Ms` suffix. */
const SETTINGS: { [Name in keyof QueueSettings]-?: (value: NonNullable<QueueSettings[Name]>) => Init } = {
  ordering: (value) => ({ ordering: oneOf(ORDERING, value) }),
  delivery: (value) => ({ delivery: oneOf(DELIVERY, value) }),
  durability: (value) => ({ durability: oneOf(DURABILITY, value) }),
  leaseDurationMs: (value) => ({ leaseDuration: duration(value) }),
  maxAttempts: (value) => ({ maxAttempts: value }),
  retryBackoff: ({ initialMs, multiplier = 0, maxMs }) => ({
    retryBackoff: { initial: duration(initialMs), multiplier, ...(maxMs ? { max: duration(maxMs) } : {}) },
  }),
  deadLetterQueue: (value) => ({ deadLetterQueue: value }),
  timeToLiveMs: (value) => ({ timeToLive: duration(value) }),
  maxMessages: (value) => ({ maxMessages: BigInt(value) }),
  maxBytes: (value) => ({ maxBytes: BigInt(value) }),
  overflow: (value) => ({ overflow: oneOf(OVERFLOW, value) }),
  deduplicationWindowMs: (value) => ({ deduplicationWindow: duration(value) }),
  singleActiveConsumer: (value) => ({ singleActiveConsumer: value }),
  paused: (value) => ({ paused: value }),
  description: (value) => ({ description: value }),
  processingTimeoutMs: (value) => ({ processingTimeout: duration(value) }),
  delayMs: (value) => ({ delay: duration(value) }),
  discardDeadLetters: (value) => ({ discardDeadLetters: value }),
  deadLetterExpired: (value) => ({ deadLetterExpired: value }),
  rateLimit: (value) => ({ rateLimit: wireRate(value) }),
  rateLimitPerKey: (value) => ({ rateLimitPerKey: wireRate(value) }),
  maxInFlight: (value) => ({ maxInFlight: value }),
  maxInFlightPerKey: (value) => ({ maxInFlightPerKey: value }),
  circuitBreaker: ({ failures, maxProbeIntervalMs: probeMs = 1_000, maxOpenMs = 3_600_000 }) => ({
    circuitBreaker: { failures, maxProbeInterval: duration(probeMs), maxOpen: duration(maxOpenMs) },
  }),
  outcomeRetentionMs: (value) => ({ outcomeRetention: duration(value) }),
};

function wireRate({
  messages,
  periodMs = 1_000,
  burst,
}: NonNullable<QueueSettings["rateLimit"]>): NonNullable<Init["rateLimit"]> {
  return { messages, period: duration(periodMs), burst: burst || 1 };
}

/** Creates the queue, or updates those of the given settings that differ. */
export async function ensureQueue(admin: AdminClient, name: string, settings: QueueSettings): Promise<void> {
  const { wire, given } = wireSettings(settings);
  const updateMask = { paths: given.map((field) => field.name) };
  await admin.updateQueue({ name, settings: wire, updateMask, allowMissing: true });
}

/** Converts to protobuf, and lists the fields that were given. */
function wireSettings(settings: QueueSettings): { wire: WireSettings; given: DescField[] } {
  const wire: Init = {};
  const given: DescField[] = [];
  for (const [name, value] of Object.entries(settings)) {
    if (value === undefined) continue;
    const field = QueueSettingsSchema.fields.find((field) => field.localName === name.replace(/Ms$/, ""));
    const convert = SETTINGS[name as keyof QueueSettings] as ((value: unknown) => Init) | undefined;
    if (field === undefined || convert === undefined) throw invalidArgument(`unknown setting \`${name}\``);
    given.push(field);
    try {
      if (value !== null) Object.assign(wire, convert(value));
    } catch (error) {
      throw invalidArgument(`\`${name}\`: ${rootMessage(error)}`);
    }
  }
  return { wire: create(QueueSettingsSchema, wire), given };
}

function oneOf<Value>(values: Record<string, Value>, name: string): Value {
  const value = Object.hasOwn(values, name) ? values[name] : undefined;
  if (value === undefined)
    throw new Error(`unknown value \`${name}\`; it must be one of ${Object.keys(values).join(", ")}`);
  return value;
}
