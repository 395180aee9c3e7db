// Spans of OpenTelemetry, and the context that travels with messages: see "Tracing" in docs/protocol.md.
//
// Without the package `@opentelemetry/api` all of it does nothing. What the client does by itself, such as extending leases, has no span.

import { createRequire } from "node:module";

import type { Attributes, Context, Link, SpanContext, SpanKind } from "@opentelemetry/api";

/** What a message may have, by the server's limits. */
const ATTRIBUTES_MAX = 64;
const ATTRIBUTE_BYTES_MAX = 64 * 1024;

type Carrier = Record<string, string>;

/** A message that goes out. */
interface Outgoing {
  attributes: Carrier;
}

/** A message that came. */
interface Incoming {
  readonly attributes: Readonly<Carrier>;
  readonly queue: string;
  readonly sequence: bigint;
}

const api = load();

/** By `require`, because an `import` that may fail would keep CommonJS from loading this package. */
function load(): typeof import("@opentelemetry/api") | undefined {
  try {
    return createRequire(import.meta.url)("@opentelemetry/api") as typeof import("@opentelemetry/api");
  } catch {
    return undefined;
  }
}

const tracer = api?.trace.getTracer("bbq-client");

/** What one operation does, and how it ends. */
export class Span {
  readonly #context: Context | undefined;

  constructor(context?: unknown) {
    this.#context = context as Context | undefined;
  }

  /** Works with this span as the current one. */
  run<T>(work: () => T): T {
    return api === undefined || this.#context === undefined ? work() : api.context.with(this.#context, work);
  }

  /** The operation ends as this promise does. It may know the message's number. */
  endsWith<T>(promise: Promise<T>, sequence: (result: T) => bigint = () => 0n): Promise<T> {
    if (this.#context !== undefined) {
      const ended = (result: T) => {
        if (sequence(result) > 0n) this.#span?.setAttribute("messaging.message.id", String(sequence(result)));
        this.end();
      };
      promise.then(ended, (error: unknown) => this.end(error));
    }
    return promise;
  }

  /** What was received. */
  has(messages: Incoming[]): void {
    this.#span?.setAttribute("messaging.batch.message_count", messages.length);
    this.#span?.addLinks(messages.flatMap(({ attributes }) => links([creation(attributes)])));
  }

  /** The operation has failed. */
  fail(error: unknown): void {
    if (api === undefined || this.#span === undefined) return;
    const { reason, name } = error instanceof Error ? (error as Error & { reason?: string }) : { reason: undefined, name: typeof error };
    this.#span.setAttribute("error.type", reason || name);
    this.#span.setStatus({ code: api.SpanStatusCode.ERROR, message: error instanceof Error ? error.message : "" });
  }

  /** The operation is over. */
  end(error?: unknown): void {
    if (error !== undefined) this.fail(error);
    this.#span?.end();
  }

  get #span() {
    return this.#context && api?.trace.getSpan(this.#context);
  }
}

const NONE = new Span();

/** Publishing messages. They get the span's context, unless the application gave them one. `isBatch` is about the call, not the number. */
export function send(to: string | { topic: string }, messages: Outgoing[], isBatch: boolean): Span {
  if (api === undefined) return NONE;
  const own = messages.map(({ attributes }) => creation(attributes));
  const kind = own.length === 0 || own.includes(undefined) ? api.SpanKind.PRODUCER : api.SpanKind.CLIENT;
  const attributes = isBatch ? { "messaging.batch.message_count": messages.length } : {};
  const destination = typeof to === "string" ? to : to.topic;
  const context = start(kind, "send", "send", destination, attributes, links(own));
  const carried: Carrier = {};
  api.propagation.inject(context, carried);
  messages.forEach((message, index) => {
    if (own[index] === undefined) message.attributes = carrying(message.attributes, carried);
  });
  return new Span(context);
}

/** Asking for messages. */
export function receive(queue: string): Span {
  return api === undefined ? NONE : new Span(start(api.SpanKind.CLIENT, "receive", "receive", queue));
}

/** Settling messages by their receipts. */
export function settleAll(how: "ack" | "nack", queue: string, count: number): Span {
  if (api === undefined) return NONE;
  return new Span(start(api.SpanKind.CLIENT, "settle", how, queue, { "messaging.batch.message_count": count }));
}

/** A subscription gave a message to the application. */
export function handedOver(message: Incoming): void {
  if (api !== undefined) about(api.SpanKind.CLIENT, "receive", "receive", message).end();
}

/** A worker's handler at work. */
export function process(message: Incoming): Span {
  return api === undefined ? NONE : about(api.SpanKind.CONSUMER, "process", "process", message);
}

/** Settling a message. */
export function settle(how: "ack" | "nack", message: Incoming): Span {
  return api === undefined ? NONE : about(api.SpanKind.CLIENT, "settle", how, message);
}

/** Works with the context that a message has, and no other: a call that messages share belongs to the trace of the first. */
export function withContextOf<T>({ attributes }: Outgoing, work: () => T): T {
  return api === undefined ? work() : api.context.with(api.propagation.extract(api.ROOT_CONTEXT, attributes), work);
}

/** Adds the current context to the headers of a call. */
export function sign(headers: Carrier): void {
  api?.propagation.inject(api.context.active(), headers);
}

/** A span about one message, linked to the one that sent it. It is a child of the current span, or else of that one. */
function about(kind: SpanKind, type: string, name: string, message: Incoming): Span {
  const active = api!.context.active();
  const parent = api!.trace.getSpanContext(active) === undefined ? api!.propagation.extract(active, message.attributes) : active;
  const attributes = { "messaging.message.id": String(message.sequence) };
  return new Span(start(kind, type, name, message.queue, attributes, links([creation(message.attributes)]), parent));
}

/** Starts a span; returns the context that it is current in. */
function start(
  kind: SpanKind,
  type: string,
  name: string,
  destination: string,
  more: Attributes = {},
  links: Link[] = [],
  parent: Context = api!.context.active(),
): Context {
  const attributes = {
    "messaging.system": "bbq",
    "messaging.operation.type": type,
    "messaging.operation.name": name,
    "messaging.destination.name": destination,
    ...more,
  };
  return api!.trace.setSpan(parent, tracer!.startSpan(`${name} ${destination}`, { kind, attributes, links }, parent));
}

/** The span that a message was sent with. */
function creation(attributes: Readonly<Carrier>): SpanContext | undefined {
  return api!.trace.getSpanContext(api!.propagation.extract(api!.ROOT_CONTEXT, attributes));
}

function links(contexts: (SpanContext | undefined)[]): Link[] {
  return contexts.flatMap((context) => (context === undefined ? [] : [{ context }]));
}

/** Adds a context where there is room for it: a message is worth more than its trace. */
function carrying(attributes: Carrier, carried: Carrier): Carrier {
  const both = Object.entries({ ...carried, ...attributes });
  const bytes = both.reduce((sum, [key, value]) => sum + Buffer.byteLength(key) + Buffer.byteLength(value), 0);
  return both.length > ATTRIBUTES_MAX || bytes > ATTRIBUTE_BYTES_MAX ? attributes : Object.fromEntries(both);
}
