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
import { setTimeout as sleep } from "node:timers/promises";

import {
  BbqError,
  closed,
  closedDuringCall,
  deadlineExceeded,
  invalidArgument,
  deadlineBeforeSend,
} from "./error.js";
import { Nodes } from "./nodes.js";
import { type Profile, tokenSource } from "./profile.js";
import { Backoff } from "./time.js";
import { injectHeaders } from "./tracing.js";
import { RESPONSE_MAX, UnaryCall } from "./unary.js";

/** How long a call may be retried. */
export interface CallLimits {
  /** The time for all attempts together. */
  deadlineMs: number;
  /** How long the server deduplicates retries. Without it, the method's `idempotency_level` decides. */
  retryWindowMs?: number;
}

/** The longest delay that `setTimeout` supports. */
const TIMER_MAX_MS = 2 ** 31 - 1;

/** A client's connection to a server or cluster. It reconnects on demand. */
export class Connection {
  readonly url: string;
  /** Used for streams only; see unary.ts. */
  readonly transport: Transport;
  readonly #nodes: Nodes;
  readonly #closing = new AbortController();
  /** Ends each running `#withTimeout`. A listener on `#closing` per call would be much slower. */
  readonly #waits = new Set<() => void>();
  readonly #token: () => string | undefined;

  constructor(profile: Profile) {
    this.url = profile.url;
    this.#nodes = new Nodes(profile);
    this.#token = tokenSource(profile);
    const authorize: Interceptor = (next) => (request) => {
      const token = this.#token();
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

  /** Connects if necessary, waiting up to `timeoutMs`. Concurrent callers share one attempt. */
  async connect(timeoutMs = TIMER_MAX_MS): Promise<void> {
    const failed = await this.#withTimeout(this.#nodes.connect(), timeoutMs);
    this.#checkOpen();
    if (failed === "timeout") throw deadlineBeforeSend(`no connection to ${this.url}`);
    if (failed !== undefined) throw failed;
  }

  /** Waits for `work`, until `ms` have passed or the connection is closed. */
  #withTimeout<T>(work: Promise<T>, ms: number): Promise<T | "timeout"> {
    return new Promise((resolve, reject) => {
      const end = () => {
        clearTimeout(timer);
        this.#waits.delete(end);
        resolve("timeout");
      };
      const timer = setTimeout(end, Math.ceil(ms));
      this.#waits.add(end);
      void work.then(resolve, reject).then(end);
      if (this.#closing.signal.aborted) end();
    });
  }

  /** Connects, with retries for up to `waitMs`, because the server may still be starting. */
  async connectWithRetries(waitMs: number): Promise<void> {
    const end = performance.now() + waitMs;
    const backoff = new Backoff();
    for (;;) {
      try {
        await this.connect();
        return;
      } catch (reason) {
        const error = BbqError.from(reason);
        const delay = backoff.delayWithin(end - performance.now(), error);
        if (!error.transient || delay === undefined) throw error;
        await this.#sleep(delay);
      }
    }
  }

  /** Makes a unary call, with retries until its deadline where they are safe. */
  async unary<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    request: MessageInitShape<I>,
    { deadlineMs, retryWindowMs }: CallLimits,
  ): Promise<MessageShape<O>> {
    const end = performance.now() + deadlineMs;
    const windowMs = retryWindowMs ?? (method.idempotency === Idempotency.IDEMPOTENCY_UNKNOWN ? 0 : Infinity);
    const backoff = new Backoff();
    // The start of the first failed attempt that may have been processed.
    let uncertainSince: number | undefined;
    for (;;) {
      const started = performance.now();
      try {
        this.#checkOpen();
        await this.connect(Math.max(end - performance.now(), 0));
        const left = Math.max(Math.ceil(end - performance.now()), 1);
        return await this.#attempt(method, request, left);
      } catch (reason) {
        const error = this.#convertError(reason, method.input, request);
        if (!error.unprocessed) uncertainSince ??= started;
        const delay = backoff.delayWithin(end - performance.now(), error);
        if (
          !error.transient ||
          delay === undefined ||
          (uncertainSince !== undefined && performance.now() + delay - uncertainSince >= windowMs)
        ) {
          if (method.idempotency === Idempotency.NO_SIDE_EFFECTS) throw error;
          throw error.withOutcome(
            retryWindowMs === undefined ? "changed" : "stored",
            uncertainSince !== undefined,
          );
        }
        await this.#sleep(delay);
      }
    }
  }

  async #attempt<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    request: MessageInitShape<I>,
    timeoutMs: number,
  ): Promise<MessageShape<O>> {
    const headers: Record<string, string> = { "grpc-timeout": `${timeoutMs}m` };
    const token = this.#token();
    if (token !== undefined) headers["authorization"] = `Bearer ${token}`;
    injectHeaders(headers);
    const call = new UnaryCall(this.#nodes, method);
    try {
      const response = await this.#withTimeout(call.send(request, headers), timeoutMs);
      if (response === "timeout") throw deadlineExceeded();
      return response;
    } catch (error) {
      call.cancel();
      throw error;
    }
  }

  /** Sleeps before a retry. Returns early when the connection is closed. */
  async #sleep(delayMs: number): Promise<void> {
    await sleep(delayMs, undefined, { signal: this.#closing.signal }).catch(() => {});
  }

  /** Opens a server stream within `deadlineMs`. The stream then runs until `signal` aborts. */
  async open<I extends DescMessage, O extends DescMessage>(
    method: DescMethodServerStreaming<I, O>,
    request: MessageInitShape<I>,
    signal: AbortSignal,
    deadlineMs: number,
  ): Promise<AsyncIterable<MessageShape<O>>> {
    const timeout = new AbortController();
    const timer = setTimeout(() => timeout.abort(deadlineExceeded()), deadlineMs);
    const combined = AbortSignal.any([signal, this.#closing.signal, timeout.signal]);
    try {
      this.#checkOpen();
      await this.connect(deadlineMs);
      const response = await this.transport.stream(method, combined, undefined, undefined, only(request));
      return this.#convertErrors(response.message);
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
    this.#checkOpen();
    await this.connect();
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
    const error = BbqError.from(reason);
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

async function* only<T>(item: T): AsyncIterable<T> {
  yield item;
}
