// The connection, which is made again when it is lost, and the way that every call is made.
//
// It decides deadlines, and which calls are repeated after which failures: all that may be, until their deadline.
//
// Always true: a call that would do its work twice is repeated only if the server certainly did nothing, or still knows the call.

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

import { Backoff } from "./backoff.js";
import { tokens } from "./credentials.js";
import { BbqError, closed, cutByClosing, deadlineExceeded, unsendable, unsent } from "./error.js";
import { Nodes } from "./nodes.js";
import type { Profile } from "./profile.js";
import { sign } from "./tracing.js";
import { RESPONSE_MAX, UnaryCall } from "./unary.js";

/** How a call is made. */
export interface Terms {
  /** How long all tries of it may take together. */
  deadlineMs: number;
  /**
   * Given if the server knows the call when it comes again: for how long it does. Without it, `proto/` says whether twice is the same as
   * once.
   */
  knownMs?: number;
}

/** The longest that a timer waits. */
const WAIT_MAX_MS = 2 ** 31 - 1;

/** The connection to a server, or to a node of a cluster. */
export class Connection {
  readonly url: string;
  /** For streams. */
  readonly transport: Transport;
  readonly #nodes: Nodes;
  readonly #closing = new AbortController();
  /** Ends each wait of `#bounded`. A listener on `#closing` would cost much more for each call. */
  readonly #waits = new Set<() => void>();
  readonly #token: () => string | undefined;

  constructor(profile: Profile) {
    this.url = profile.url;
    this.#nodes = new Nodes(profile);
    this.#token = tokens(profile);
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
      // Small messages cost more to unpack than to send, and large ones are what they are.
      acceptCompression: [],
    });
  }

  /** Connects, if there is no connection: one attempt, which all who wait for it share. Waits for it no longer than `withinMs`. */
  async connect(withinMs = WAIT_MAX_MS): Promise<void> {
    const failed = await this.#bounded(this.#nodes.connect(), withinMs);
    this.#check();
    if (failed === "late") throw unsent(`no connection to ${this.url}`);
    if (failed !== undefined) throw failed;
  }

  /** Waits for `work`, but no longer than `ms`, and not after the connection is closed. */
  #bounded<T>(work: Promise<T>, ms: number): Promise<T | "late"> {
    return new Promise((resolve, reject) => {
      const end = () => {
        clearTimeout(timer);
        this.#waits.delete(end);
        resolve("late");
      };
      const timer = setTimeout(end, Math.ceil(ms));
      this.#waits.add(end);
      void work.then(resolve, reject).then(end);
      if (this.#closing.signal.aborted) end();
    });
  }

  /** Connects, and begins another attempt for `waitMs`, if need be: the server may only be starting. */
  async reach(waitMs: number): Promise<void> {
    const end = performance.now() + waitMs;
    const backoff = new Backoff();
    for (;;) {
      try {
        await this.connect();
        return;
      } catch (reason) {
        const error = BbqError.from(reason);
        const delay = backoff.within(end - performance.now(), error);
        if (!error.passes || delay === undefined) throw error;
        await this.#pause(delay);
      }
    }
  }

  /** Makes a call, again and again where that is safe, within its deadline. */
  async unary<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    request: MessageInitShape<I>,
    { deadlineMs, knownMs }: Terms,
  ): Promise<MessageShape<O>> {
    const end = performance.now() + deadlineMs;
    const safeMs = knownMs ?? (method.idempotency === Idempotency.IDEMPOTENCY_UNKNOWN ? 0 : Infinity);
    const backoff = new Backoff();
    // When the first try began that may have had its effect, although it failed.
    let doubtful: number | undefined;
    for (;;) {
      const begun = performance.now();
      try {
        this.#check();
        await this.connect(Math.max(end - performance.now(), 0));
        const left = Math.max(Math.ceil(end - performance.now()), 1);
        return await this.#try(method, request, left);
      } catch (reason) {
        const error = this.#error(reason, method.input, request);
        if (!error.unprocessed) doubtful ??= begun;
        const delay = backoff.within(end - performance.now(), error);
        if (!error.passes || delay === undefined || (doubtful !== undefined && performance.now() + delay - doubtful >= safeMs)) {
          if (method.idempotency === Idempotency.NO_SIDE_EFFECTS) throw error;
          throw error.concluded(knownMs === undefined ? "changed" : "stored", doubtful !== undefined);
        }
        await this.#pause(delay);
      }
    }
  }

  async #try<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    request: MessageInitShape<I>,
    withinMs: number,
  ): Promise<MessageShape<O>> {
    const headers: Record<string, string> = { "grpc-timeout": `${withinMs}m` };
    const token = this.#token();
    if (token !== undefined) headers["authorization"] = `Bearer ${token}`;
    sign(headers);
    const call = new UnaryCall(this.#nodes, method);
    try {
      const answer = await this.#bounded(call.send(request, headers), withinMs);
      if (answer === "late") throw deadlineExceeded();
      return answer;
    } catch (error) {
      call.cancel();
      throw error;
    }
  }

  /** Waits so long, or until the connection is closed. */
  async #pause(delayMs: number): Promise<void> {
    await sleep(delayMs, undefined, { signal: this.#closing.signal }).catch(() => {});
  }

  /** Opens a stream of answers, waiting for its beginning no longer than `deadlineMs`; it goes on until `signal`. */
  async open<I extends DescMessage, O extends DescMessage>(
    method: DescMethodServerStreaming<I, O>,
    request: MessageInitShape<I>,
    signal: AbortSignal,
    deadlineMs: number,
  ): Promise<AsyncIterable<MessageShape<O>>> {
    const late = new AbortController();
    const timer = setTimeout(() => late.abort(deadlineExceeded()), deadlineMs);
    const ends = AbortSignal.any([signal, this.#closing.signal, late.signal]);
    try {
      this.#check();
      await this.connect(deadlineMs);
      const answer = await this.transport.stream(method, ends, undefined, undefined, only(request));
      return this.#converted(answer.message);
    } catch (reason) {
      const error = this.#error(reason, method.input, request);
      throw late.signal.aborted && !error.unprocessed ? deadlineExceeded(reason) : error;
    } finally {
      clearTimeout(timer);
    }
  }

  /** Cancels every call and closes; the server gives back what subscriptions held. */
  close(): void {
    this.#closing.abort(cutByClosing());
    for (const end of this.#waits) end();
    this.#nodes.close();
  }

  /** The answers of a stream of the generated clients, until `signal` or the end of this connection. */
  async *answers<T>(start: (signal: AbortSignal) => AsyncIterable<T>, signal?: AbortSignal): AsyncIterable<T> {
    this.#check();
    await this.connect();
    const ends = signal === undefined ? this.#closing.signal : AbortSignal.any([signal, this.#closing.signal]);
    yield* this.#converted(start(ends));
  }

  async *#converted<T>(answers: AsyncIterable<T>): AsyncIterable<T> {
    try {
      yield* answers;
    } catch (reason) {
      throw this.#error(reason);
    }
  }

  /** What a call failed with, as the caller sees it; given the request, whether it could be sent at all. */
  #error<I extends DescMessage>(reason: unknown, input?: I, request?: MessageInitShape<I>): BbqError {
    const error = BbqError.from(reason);
    if (this.#closing.signal.aborted) return error.unprocessed ? closed("client", reason) : cutByClosing(reason);
    // Connect reports what it cannot encode as it does a broken connection; looking is for calls that failed here, and so it is rare.
    const ours = error.code === "UNAVAILABLE" || error.code === "INTERNAL";
    return (ours && input !== undefined && request !== undefined && notSendable(input, request)) || error;
  }

  #check(): void {
    if (this.#closing.signal.aborted) throw closed("client");
  }
}

/** Why a request cannot be encoded; none if it can. */
function notSendable<I extends DescMessage>(input: I, request: MessageInitShape<I>): BbqError | undefined {
  try {
    toBinary(input, create(input, request));
    return undefined;
  } catch (error) {
    return unsendable(error);
  }
}

async function* only<T>(item: T): AsyncIterable<T> {
  yield item;
}
