// OpenTelemetry spans and context propagation; see "Tracing" in docs/reference/protocol.md.
//
// Everything here is a no-op until the application registers a provider or a propagator.
// Background work, such as extending leases, has no spans.

import * as api from "@opentelemetry/api";
import type { Attributes, Context, Link, SpanContext, SpanKind } from "@opentelemetry/api";

import { isError } from "./error.js";

/** The server's limits per message. */
const ATTRIBUTES_MAX = 64;
const ATTRIBUTE_BYTES_MAX = 64 * 1024;

type Carrier = Record<string, string>;

interface Outgoing {
  readonly kind: string;
  attributes: Carrier;
}

interface Incoming {
  readonly kind: string;
  readonly attributes: Readonly<Carrier>;
  readonly queue: string;
  readonly sequence: bigint;
}

const tracer = api.trace.getTracer("bbq-client");
const noProvider = new api.ProxyTracerProvider().getDelegate();

/** Whether spans would be neither recorded nor propagated. An application may register either at any time. */
function isOff(): boolean {
  const provider = api.trace.getTracerProvider();
  const hasNoProvider = provider instanceof api.ProxyTracerProvider && provider.getDelegate() === noProvider;
  return hasNoProvider && api.propagation.fields().length === 0;
}

/** A span, or a no-op without a context. */
export class Span {
  readonly #context: Context | undefined;

  constructor(context?: Context) {
    this.#context = context;
  }

  /** Calls `work` with this span as the current one. */
  run<T>(work: () => T): T {
    return this.#context === undefined ? work() : api.context.with(this.#context, work);
  }

  /** Ends the span with the promise's outcome. */
  endWith<T>(promise: Promise<T>): Promise<T> {
    if (this.#context !== undefined) {
      promise.then(
        () => this.end(),
        (error: unknown) => this.end(error),
      );
    }
    return promise;
  }

  /** Ends the span as successful. `sequence` is the message id, unless it is 0. */
  endWithSequence(sequence: bigint): void {
    if (sequence > 0n) this.#span?.setAttribute("messaging.message.id", String(sequence));
    this.end();
  }

  /** Records the number of received messages and links to the spans that sent them. */
  recordDeliveries(messages: Incoming[]): void {
    this.#span?.setAttribute("messaging.batch.message_count", messages.length);
    this.#span?.addLinks(messages.flatMap(({ attributes }) => links([creationContext(attributes)])));
  }

  /** Marks the span as failed without ending it. */
  fail(error: unknown): void {
    if (this.#span === undefined) return;
    let [type, message]: [string, string] = [typeof error, ""];
    try {
      if (isError(error))
        [type, message] = [
          String((error as { reason?: string }).reason || error.name),
          String(error.message),
        ];
    } catch {
      // A handler can throw a value whose getters throw.
    }
    this.#span.setAttribute("error.type", type);
    this.#span.setStatus({ code: api.SpanStatusCode.ERROR, message });
  }

  /** Ends the span, as failed if there is an `error`. */
  end(error?: unknown): void {
    if (error !== undefined) this.fail(error);
    this.#span?.end();
  }

  get #span() {
    return this.#context && api.trace.getSpan(this.#context);
  }
}

export const NO_SPAN = new Span();

/**
 * Starts a send span, and injects its context into each message that does not carry one. `isBatch` is true
 * for the batch APIs, even with a single message.
 */
export function send(to: string | { topic: string }, messages: Outgoing[], isBatch: boolean): Span {
  if (isOff()) return NO_SPAN;
  const existing = messages.map(({ attributes }) => creationContext(attributes));
  const kind =
    existing.length === 0 || existing.includes(undefined) ? api.SpanKind.PRODUCER : api.SpanKind.CLIENT;
  const attributes = isBatch
    ? { "messaging.batch.message_count": messages.length }
    : kindAttribute(messages[0]?.kind);
  const destination = typeof to === "string" ? to : to.topic;
  const context = start(kind, "send", "send", destination, attributes, links(existing));
  const carrier: Carrier = {};
  api.propagation.inject(context, carrier);
  messages.forEach((message, index) => {
    if (existing[index] === undefined) message.attributes = withContext(message.attributes, carrier);
  });
  return new Span(context);
}

/** Starts the span of a Receive call. */
export function receive(queue: string): Span {
  return isOff() ? NO_SPAN : new Span(start(api.SpanKind.CLIENT, "receive", "receive", queue));
}

/** Starts the span of an ack or nack by receipts. */
export function settleAll(operation: "ack" | "nack", queue: string, count: number): Span {
  if (isOff()) return NO_SPAN;
  return new Span(
    start(api.SpanKind.CLIENT, "settle", operation, queue, { "messaging.batch.message_count": count }),
  );
}

/** Records that a subscription yielded a message to the application. */
export function recordReceive(message: Incoming): void {
  messageSpan(api.SpanKind.CLIENT, "receive", "receive", message).end();
}

/** Starts the span of a worker's handler. */
export function process(message: Incoming): Span {
  return messageSpan(api.SpanKind.CONSUMER, "process", "process", message);
}

/** Starts the span of a delivery's ack or nack. */
export function settle(operation: "ack" | "nack", message: Incoming): Span {
  return messageSpan(api.SpanKind.CLIENT, "settle", operation, message);
}

/** Calls `work` in a message's context alone. A shared call belongs to the trace of its first message. */
export function withContextOf<T>({ attributes }: Outgoing, work: () => T): T {
  return isOff() ? work() : api.context.with(api.propagation.extract(api.ROOT_CONTEXT, attributes), work);
}

/** Adds the current context to the headers of a call. */
export function injectHeaders(headers: Carrier): void {
  api.propagation.inject(api.context.active(), headers);
}

/** Starts a span linked to the message's send span, which is also its parent if no span is current. */
function messageSpan(kind: SpanKind, type: string, name: string, message: Incoming): Span {
  if (isOff()) return NO_SPAN;
  const active = api.context.active();
  const parent =
    api.trace.getSpanContext(active) === undefined
      ? api.propagation.extract(active, message.attributes)
      : active;
  const attributes = { "messaging.message.id": String(message.sequence), ...kindAttribute(message.kind) };
  return new Span(
    start(kind, type, name, message.queue, attributes, links([creationContext(message.attributes)]), parent),
  );
}

export function kindAttribute(kind: string | undefined): Record<string, string> {
  return kind ? { "messaging.bbq.message.kind": kind } : {};
}

/** Starts a span and returns a context in which it is current. */
function start(
  kind: SpanKind,
  type: string,
  name: string,
  destination: string,
  extra: Attributes = {},
  links: Link[] = [],
  parent: Context = api.context.active(),
): Context {
  const attributes = {
    "messaging.system": "bbq",
    "messaging.operation.type": type,
    "messaging.operation.name": name,
    "messaging.destination.name": destination,
    ...extra,
  };
  return api.trace.setSpan(
    parent,
    tracer.startSpan(`${name} ${destination}`, { kind, attributes, links }, parent),
  );
}

/** The context of the span that sent a message, if the attributes carry one. */
function creationContext(attributes: Readonly<Carrier>): SpanContext | undefined {
  return api.trace.getSpanContext(api.propagation.extract(api.ROOT_CONTEXT, attributes));
}

function links(contexts: (SpanContext | undefined)[]): Link[] {
  return contexts.flatMap((context) => (context === undefined ? [] : [{ context }]));
}

/** Adds the context unless that would exceed the attribute limits and get the message rejected. */
function withContext(attributes: Carrier, carrier: Carrier): Carrier {
  const both = Object.entries({ ...carrier, ...attributes });
  const bytes = both.reduce(
    (sum, [key, value]) => sum + Buffer.byteLength(key) + Buffer.byteLength(value),
    0,
  );
  return both.length > ATTRIBUTES_MAX || bytes > ATTRIBUTE_BYTES_MAX ? attributes : Object.fromEntries(both);
}
