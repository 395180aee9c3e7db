// OpenTelemetry spans and context propagation; see "Tracing" in docs/reference/protocol.md.
//
// Everything here is a no-op until the application passes or registers a provider or a propagator.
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

const noProvider = new api.ProxyTracerProvider().getDelegate();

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
  recordDeliveries(count: number, senders: Link[]): void {
    this.#span?.setAttribute("messaging.batch.message_count", count);
    this.#span?.addLinks(senders);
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

/** Creates the spans of one client. */
export class Tracing {
  readonly #provider: api.TracerProvider | undefined;
  readonly #propagator: api.TextMapPropagator;
  #tracer: { provider: api.TracerProvider; tracer: api.Tracer } | undefined;
  #isChecked = false;

  constructor(
    options: { tracerProvider?: api.TracerProvider; propagator?: api.TextMapPropagator },
    private readonly warn: (line: string) => void,
  ) {
    this.#provider = options.tracerProvider;
    this.#propagator = options.propagator ?? api.propagation;
  }

  /**
   * Starts a send span, and injects its context into each message that does not carry one. `isBatch` is true
   * for the batch APIs, even with a single message.
   */
  send(to: string | { topic: string }, messages: Outgoing[], isBatch: boolean): Span {
    if (this.#isOff()) return NO_SPAN;
    const existing = messages.map(({ attributes }) => this.#creationContext(attributes));
    const kind =
      existing.length === 0 || existing.includes(undefined) ? api.SpanKind.PRODUCER : api.SpanKind.CLIENT;
    const attributes = isBatch
      ? { "messaging.batch.message_count": messages.length }
      : kindAttribute(messages[0]?.kind);
    const destination = typeof to === "string" ? to : to.topic;
    const context = this.#start(kind, "send", "send", destination, attributes, links(existing));
    const carrier: Carrier = {};
    this.#propagator.inject(context, carrier, api.defaultTextMapSetter);
    messages.forEach((message, index) => {
      if (existing[index] === undefined) message.attributes = withContext(message.attributes, carrier);
    });
    return new Span(context);
  }

  /** Starts the span of a Receive call. */
  receive(queue: string): Span {
    return this.#isOff() ? NO_SPAN : new Span(this.#start(api.SpanKind.CLIENT, "receive", "receive", queue));
  }

  /** Adds the messages that a Receive call has returned to its span. */
  recordDeliveries(span: Span, messages: Incoming[]): void {
    if (span === NO_SPAN) return;
    span.recordDeliveries(
      messages.length,
      links(messages.map(({ attributes }) => this.#creationContext(attributes))),
    );
  }

  /** Starts the span of an ack or nack by receipts. */
  settleAll(operation: "ack" | "nack", queue: string, count: number): Span {
    if (this.#isOff()) return NO_SPAN;
    return new Span(
      this.#start(api.SpanKind.CLIENT, "settle", operation, queue, {
        "messaging.batch.message_count": count,
      }),
    );
  }

  /** Records that a subscription yielded a message to the application. */
  recordReceive(message: Incoming): void {
    this.#messageSpan(api.SpanKind.CLIENT, "receive", "receive", message).end();
  }

  /** Starts the span of a worker's handler. */
  process(message: Incoming): Span {
    return this.#messageSpan(api.SpanKind.CONSUMER, "process", "process", message);
  }

  /** Starts the span of a delivery's ack or nack. */
  settle(operation: "ack" | "nack", message: Incoming): Span {
    return this.#messageSpan(api.SpanKind.CLIENT, "settle", operation, message);
  }

  /** Calls `work` in a message's context alone. A shared call belongs to the trace of its first message. */
  withContextOf<T>({ attributes }: Outgoing, work: () => T): T {
    return this.#isOff() ? work() : api.context.with(this.#extract(api.ROOT_CONTEXT, attributes), work);
  }

  /** Adds the current context to the headers of a call. */
  injectHeaders(headers: Carrier): void {
    this.#propagator.inject(api.context.active(), headers, api.defaultTextMapSetter);
  }

  /** Starts a span linked to the message's send span, which is also its parent if no span is current. */
  #messageSpan(kind: SpanKind, type: string, name: string, message: Incoming): Span {
    if (this.#isOff()) return NO_SPAN;
    const active = api.context.active();
    const parent =
      api.trace.getSpanContext(active) === undefined ? this.#extract(active, message.attributes) : active;
    const attributes = { "messaging.message.id": String(message.sequence), ...kindAttribute(message.kind) };
    return new Span(
      this.#start(
        kind,
        type,
        name,
        message.queue,
        attributes,
        links([this.#creationContext(message.attributes)]),
        parent,
      ),
    );
  }

  /** Starts a span and returns a context in which it is current. */
  #start(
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
    const span = this.#currentTracer.startSpan(`${name} ${destination}`, { kind, attributes, links }, parent);
    const context = api.trace.setSpan(parent, span);
    if (!this.#isChecked && span.isRecording()) this.#checkSetup(context);
    return context;
  }

  /** The context of the span that sent a message, if the attributes carry one. */
  #creationContext(attributes: Readonly<Carrier>): SpanContext | undefined {
    return api.trace.getSpanContext(this.#extract(api.ROOT_CONTEXT, attributes));
  }

  #extract(context: Context, attributes: Readonly<Carrier>): Context {
    return this.#propagator.extract(context, attributes, api.defaultTextMapGetter);
  }

  /** Whether spans would be neither recorded nor propagated. An application may register either at any time. */
  #isOff(): boolean {
    const provider = this.#provider ?? api.trace.getTracerProvider();
    const hasNoProvider =
      provider instanceof api.ProxyTracerProvider && provider.getDelegate() === noProvider;
    return hasNoProvider && this.#propagator.fields().length === 0;
  }

  /** A tracer from before the registration would stay a no-op if a bundle has two copies of the API. */
  get #currentTracer(): api.Tracer {
    const provider = this.#provider ?? api.trace.getTracerProvider();
    if (this.#tracer?.provider !== provider)
      this.#tracer = { provider, tracer: provider.getTracer("bbq-client") };
    return this.#tracer.tracer;
  }

  /** Warns, at the first recorded span, about a setup in which traces fall apart. */
  #checkSetup(context: Context): void {
    this.#isChecked = true;
    if (this.#propagator === api.propagation && api.propagation.fields().length === 0)
      this.warn(
        "traces end at the queue, because OpenTelemetry has no propagator; pass `propagator` to the client",
      );
    if (api.context.with(context, () => api.trace.getActiveSpan()) === undefined)
      this.warn(
        "spans do not nest, because OpenTelemetry has no context manager; call `context.setGlobalContextManager`",
      );
  }
}

export function kindAttribute(kind: string | undefined): Record<string, string> {
  return kind ? { "messaging.bbq.message.kind": kind } : {};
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
