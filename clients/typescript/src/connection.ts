// The connection, and calls on it with deadlines, retries and backoff.
//
// A failed call is retried until its deadline where that is safe. Its error says whether it had an effect.
//
// Invariant: a call that is not idempotent is retried only if the server certainly did not process it, or
// still recognizes the retry by its sequence number or transaction id.

import {
  create,
  type DescMessage,
  type DescMethodServerStreaming,
  type DescMethodUnary,
  type MessageInitShape,
  type MessageShape,
  toBinary,
} from "@bufbuild/protobuf";
import { MethodOptions_IdempotencyLevel as Idempotency } from "@bufbuild/protobuf/wkt";
import type { Interceptor, Transport } from "@connectrpc/connect";
import { createGrpcTransport } from "@connectrpc/connect-node";
import { setMaxListeners } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";

import { parseAddresses } from "./address.js";
import { Credentials } from "./credentials.js";
import { Attempts, Deadline, type Progress } from "./deadline.js";
import {
  BbqError,
  closed,
  closedDuringCall,
  deadlineExceeded,
  invalidArgument,
  deadlineBeforeSend,
} from "./error.js";
import { HANDSHAKE_TIMEOUT_MS, type Http2Connection } from "./http2.js";
import { namespaceHeaders, requestNamespace } from "./namespace.js";
import { Nodes } from "./nodes.js";
import { checkProfile, type Profile } from "./profile.js";
import { openStream } from "./stream.js";
import { Backoff, TIMER_MAX_MS } from "./time.js";
import { injectHeaders } from "./tracing.js";
import { RESPONSE_MAX, UnaryCall } from "./unary.js";

/** How long a call may be retried. */
export interface CallLimits {
  /** For all attempts together. */
  deadline: Deadline;
  /** How long the server deduplicates retries. Without it, the method's `idempotency_level` decides. */
  retryWindowMs?: number;
  /** Lets the caller watch the call, and withdraw it. */
  attempts?: Attempts | undefined;
}

/** `grpc-timeout` has at most eight digits. */
const GRPC_TIMEOUT_MAX = 99_999_999;

/** A client's connection to a server or cluster. It reconnects on demand. */
export class Connection {
  readonly url: string;
  /** Used only for the streams of generated clients; see unary.ts and stream.ts. */
  readonly transport: Transport;
  readonly #nodes: Nodes;
  readonly #credentials: Credentials;
  readonly #closing = new AbortController();
  /** Ends each running `#within`. A listener on `#closing` per call would be much slower. */
  readonly #waits = new Set<() => void>();

  constructor(profile: Profile) {
    const addresses = parseAddresses(profile.url);
    checkProfile(profile);
    this.url = profile.url;
    // Every call that pauses before a retry listens to it.
    setMaxListeners(Infinity, this.#closing.signal);
    this.#credentials = new Credentials({ ...profile });
    this.#nodes = new Nodes(addresses, this.#credentials);
    const authorize: Interceptor = (next) => (request) => {
      const token = this.#credentials.token();
      if (token !== undefined) request.header.set("authorization", `Bearer ${token}`);
      return next(request);
    };
    this.transport = createGrpcTransport({
      baseUrl: this.#nodes.authority,
      sessionManager: this.#nodes,
      interceptors: [authorize],
      readMaxBytes: RESPONSE_MAX,
      // Compression costs small messages more than it saves.
      acceptCompression: [],
    });
  }

  get isConnected(): boolean {
    return this.#nodes.current !== undefined;
  }

  /** Connects, with retries for up to `waitMs`, because the server may still be starting. */
  async connectWithRetries(waitMs: number): Promise<void> {
    const end = performance.now() + waitMs;
    // The last attempt may run to its end, so that its error is known.
    const deadline = new Deadline({ ms: waitMs + 2 * HANDSHAKE_TIMEOUT_MS, limits: "stall" });
    await this.#connect(deadline, (error) => error.transient && performance.now() < end);
  }

  /** Returns the connection, and waits for one if necessary. Throws the latest failure when it gives up. */
  async #connect(deadline: Deadline, goOnAfter: (error: BbqError) => boolean): Promise<Http2Connection> {
    let failure: BbqError | undefined;
    for (;;) {
      this.#checkOpen();
      const { current } = this.#nodes;
      if (current !== undefined) return current;
      let stopWaiting = () => {};
      const connected = new Promise<"connected" | "failed">((resolve) => {
        stopWaiting = this.#nodes.connect((error) => {
          failure = error;
          if (error !== undefined && goOnAfter(error)) return;
          stopWaiting();
          resolve(error === undefined ? "connected" : "failed");
        });
      });
      const outcome = await this.#within(connected, deadline);
      stopWaiting();
      this.#checkOpen();
      if (outcome !== "connected") throw failure ?? deadlineBeforeSend(`no connection to ${this.url}`);
    }
  }

  /** Waits for `work`, until the deadline has passed or the connection is closed. */
  #within<T>(work: Promise<T>, deadline: Deadline, progress?: Progress): Promise<T | "timeout"> {
    return new Promise((resolve, reject) => {
      const end = () => {
        stopTimer();
        this.#waits.delete(end);
        resolve("timeout");
      };
      const stopTimer = deadline.onExpiry(end, progress);
      this.#waits.add(end);
      void work.then(resolve, reject).then(end);
      if (this.#closing.signal.aborted) end();
    });
  }

  /** Makes a unary call, with retries until its deadline where they are safe. */
  async unary<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    request: MessageInitShape<I>,
    { deadline, retryWindowMs, attempts = new Attempts() }: CallLimits,
  ): Promise<MessageShape<O>> {
    const windowMs = retryWindowMs ?? (method.idempotency === Idempotency.IDEMPOTENCY_UNKNOWN ? 0 : Infinity);
    const backoff = new Backoff();
    const namespace = requestNamespace(method, request);
    const isInWindow = (at: number) =>
      attempts.uncertainSince === undefined || at - attempts.uncertainSince < windowMs;
    const goOnAfter = (error: BbqError) => (attempts.failure = error).transient;
    for (;;) {
      let started = performance.now();
      try {
        const connection = await this.#connect(deadline, goOnAfter);
        started = performance.now();
        if (attempts.isWithdrawn || !isInWindow(started))
          throw deadlineBeforeSend(`no connection to ${this.url}`);
        const call = new UnaryCall(this.#nodes, connection, method, namespace);
        attempts.started(call);
        return await this.#attempt(call, request, deadline);
      } catch (reason) {
        const error = this.#convertError(reason, method.input, request);
        attempts.failed(error, started);
        deadline.credit(attempts);
        const delay = backoff.delayWithin(deadline.leftMs, error);
        if (!error.transient || delay === undefined || !isInWindow(performance.now() + delay)) {
          if (method.idempotency === Idempotency.NO_SIDE_EFFECTS) throw error;
          throw error.withOutcome(
            retryWindowMs === undefined ? "changed" : "stored",
            attempts.uncertainSince !== undefined,
          );
        }
        const options = { signal: this.#closing.signal, ref: deadline.mode === "foreground" };
        await sleep(delay, undefined, options).catch(() => {});
      }
    }
  }

  async #attempt<I extends DescMessage, O extends DescMessage>(
    call: UnaryCall<I, O>,
    request: MessageInitShape<I>,
    deadline: Deadline,
  ): Promise<MessageShape<O>> {
    const headers = this.#headers(call.namespace);
    const leftMs = Math.max(Math.ceil(deadline.leftMs), 1);
    if (deadline.isAbsolute && leftMs <= GRPC_TIMEOUT_MAX) headers["grpc-timeout"] = `${leftMs}m`;
    injectHeaders(headers);
    try {
      const response = await this.#within(call.send(request, headers), deadline, call);
      if (response === "timeout") throw deadlineExceeded();
      this.#credentials.accepted();
      return response;
    } catch (error) {
      call.cancel();
      throw error;
    }
  }

  #headers(namespace: string): Record<string, string> {
    const headers = namespaceHeaders(namespace);
    const token = this.#credentials.token();
    if (token !== undefined) headers["authorization"] = `Bearer ${token}`;
    return headers;
  }

  /** Opens a server stream within `deadlineMs`. The stream then runs until `signal` aborts. */
  async open<I extends DescMessage, O extends DescMessage>(
    method: DescMethodServerStreaming<I, O>,
    request: MessageInitShape<I>,
    signal: AbortSignal,
    deadlineMs: number,
  ): Promise<AsyncIterable<MessageShape<O>>> {
    const timeout = new AbortController();
    const timer = setTimeout(() => timeout.abort(deadlineExceeded()), Math.min(deadlineMs, TIMER_MAX_MS));
    const combined = AbortSignal.any([signal, this.#closing.signal, timeout.signal]);
    try {
      await this.#connect(new Deadline({ ms: deadlineMs, limits: "total" }), () => false);
      const headers = this.#headers(requestNamespace(method, request));
      const responses = await openStream(this.#nodes, method, request, headers, combined);
      this.#credentials.accepted();
      return this.#convertErrors(responses);
    } catch (reason) {
      const error = this.#convertError(reason, method.input, request);
      throw timeout.signal.aborted && !error.unprocessed ? deadlineExceeded(reason) : error;
    } finally {
      clearTimeout(timer);
    }
  }

  /** Cancels all calls and closes. */
  close(): void {
    this.#closing.abort(closedDuringCall());
    for (const end of this.#waits) end();
    this.#nodes.close();
  }

  /** Runs a stream of a generated client until `signal` aborts or the connection is closed. */
  async *runStream<T>(
    start: (signal: AbortSignal) => AsyncIterable<T>,
    signal?: AbortSignal,
  ): AsyncIterable<T> {
    await this.connectWithRetries(0);
    const combined =
      signal === undefined ? this.#closing.signal : AbortSignal.any([signal, this.#closing.signal]);
    yield* this.#convertErrors(start(combined));
  }

  async *#convertErrors<T>(responses: AsyncIterable<T>): AsyncIterable<T> {
    try {
      yield* responses;
    } catch (reason) {
      throw this.#convertError(reason);
    }
  }

  /** Converts a failure for the caller. With the request, it also detects one that cannot be encoded. */
  #convertError<I extends DescMessage>(reason: unknown, input?: I, request?: MessageInitShape<I>): BbqError {
    const error = this.#credentials.review(BbqError.from(reason));
    if (error.code === "UNAUTHENTICATED" && error.awaitsCredential && this.#credentials.isBoundToConnection)
      this.#nodes.current?.retire();
    if (this.#closing.signal.aborted)
      return error.unprocessed ? closed("client", reason) : closedDuringCall(reason);
    // Connect reports an encoding error like a broken connection, so encode again to tell them apart.
    const mayBeEncoding = error.code === "UNAVAILABLE" || error.code === "INTERNAL";
    return (
      (mayBeEncoding && input !== undefined && request !== undefined && encodingError(input, request)) ||
      error
    );
  }

  #checkOpen(): void {
    if (this.#closing.signal.aborted) throw closed("client");
  }
}

/** The error from encoding the request, if any. */
function encodingError<I extends DescMessage>(input: I, request: MessageInitShape<I>): BbqError | undefined {
  try {
    toBinary(input, create(input, request));
    return undefined;
  } catch (error) {
    return invalidArgument(error);
  }
}
