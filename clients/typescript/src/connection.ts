// Calls to the server, with deadlines and retries. channels.ts chooses where they go.
//
// A failed call is repeated until its deadline if the server asks for that, or after a transport failure.
//
// Invariant: a call that may have had an effect is repeated only if it is idempotent.

import { randomUUID } from "node:crypto";

import {
  create,
  type DescMessage,
  type DescMethod,
  type DescMethodServerStreaming,
  type DescMethodUnary,
  fromBinary,
  type MessageInitShape,
  type MessageShape,
  toBinary,
} from "@bufbuild/protobuf";
import { MethodOptions_IdempotencyLevel as Idempotency } from "@bufbuild/protobuf/wkt";
import { Metadata, type StatusObject } from "@grpc/grpc-js";

import { parseAddresses } from "./address.js";
import { type Channel, Channels } from "./channels.js";
import { Credentials } from "./credentials.js";
import {
  BbqError,
  closed,
  deadlineBeforeSend,
  deadlineExceeded,
  invalidArgument,
  isRefusal,
  lacksGrant,
} from "./error.js";
import { AdminService } from "./gen/bbq/v1/admin_service_pb.js";
import { QueueService } from "./gen/bbq/v1/queue_service_pb.js";
import { NAMESPACE_HEADER, requestNamespace, requestQueues } from "./namespace.js";
import { checkProfile, type Profile } from "./profile.js";
import { statusError } from "./status.js";
import type { Telemetry } from "./telemetry.js";
import { after, Backoff, now } from "./time.js";

/** The calls that the server deduplicates by their producer's sequence number. */
const NUMBERED = new Set<DescMethod>([QueueService.method.publish, QueueService.method.transact]);
/** The server does so for 10 minutes. The margin covers transit. */
const NUMBERED_WINDOW_MS = 9 * 60_000;
/** The calls that are idempotent if NOT_FOUND from a repeat counts as success. */
const DELETES = new Set<DescMethod>(
  (["deleteQueue", "deleteTopic", "deleteBinding", "deleteSchedule", "revokeToken"] as const).map(
    (name) => AdminService.method[name],
  ),
);
/** The calls that leave a missing queue missing. A consumer must learn that its queue was deleted. */
const CREATE_NO_QUEUE = new Set<DescMethod>([
  ...DELETES,
  AdminService.method.createQueue,
  QueueService.method.heartbeat,
  QueueService.method.ack,
  QueueService.method.nack,
  QueueService.method.extend,
]);
/** Lets the server refuse an attempt that arrives after a later one. */
const ATTEMPT_HEADER = "bbq-attempt";
/** With less time left than this, a deadline counts as passed. */
const ATTEMPT_TIME_MIN_MS = 20;

/** A request that is ready to be sent, any number of times. */
interface Encoded<O extends DescMessage> {
  method: DescMethod & { output: O };
  namespace: string;
  bytes: Buffer;
  /** The value of `ATTEMPT_HEADER`. */
  attempt?: string;
}

/** Closes the channel of a client that was dropped without `close`. */
const dropped = new FinalizationRegistry<Channels>((channels) => channels.close());

/** A client's connection to a server or cluster. It reconnects on demand. */
export class Connection {
  readonly url: string;
  /** The queues that a unary call creates if it finds them missing. */
  readonly declaredQueues = new Set<string>();
  readonly #credentials: Credentials;
  readonly #channels: Channels;
  /** Cancels each running call and wait. A listener on one AbortSignal per call would be much slower. */
  readonly #running = new Set<() => void>();
  /** The latest error that calls are repeated after, unless a call has succeeded since. */
  #transient: { error: BbqError; at: number } | undefined;
  #hasAnswered = false;
  #isClosed = false;

  /** Throws PROFILE if the profile is unusable. */
  constructor(
    profile: Profile,
    readonly telemetry: Telemetry,
  ) {
    // First, because other errors quote the URL, and this one refuses a URL with a password.
    parseAddresses(profile);
    checkProfile(profile);
    this.url = profile.url;
    this.#credentials = new Credentials({ ...profile }, telemetry.logger);
    this.#channels = new Channels(profile, this.#credentials);
    dropped.register(this, this.#channels);
  }

  /** Why the client is not connected, if it has tried. */
  get failure(): BbqError | undefined {
    return this.#channels.failure;
  }

  /** The error that explains the timeout of a wait that began at `time`, if there is one. */
  errorSince(time: number): BbqError | undefined {
    return this.#transient !== undefined && this.#transient.at >= time ? this.#transient.error : this.failure;
  }

  /** Connects, with retries for up to `waitMs`, because the server may still be starting. */
  async waitUntilConnected(waitMs: number): Promise<void> {
    const deadline = now() + waitMs;
    for (const backoff = new Backoff(); ;) {
      try {
        // The last attempt runs to its end, so that its error is known.
        return void (await this.#connect(Infinity));
      } catch (reason) {
        const error = BbqError.from(reason);
        if (!this.#shouldRepeat(error) || now() >= deadline) throw error;
        await this.pause(Math.min(backoff.next(error), deadline - now()));
      }
    }
  }

  /** Makes a unary call, and repeats it until `deadline` where that is safe. */
  async unary<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    request: MessageInitShape<I>,
    deadline: number,
    signal?: AbortSignal,
  ): Promise<MessageShape<O>> {
    const encoded = encode(method, request);
    const windowMs = repeatWindowMs(method);
    /** The error of this call's previous attempt, which explains a timeout. */
    let previous: BbqError | undefined;
    /** The start of the first attempt that may have had an effect. */
    let uncertainSince = Infinity;
    const id = needsAttemptHeader(method) ? randomUUID() : undefined;
    const backoff = new Backoff();
    let mayCreateQueues = !CREATE_NO_QUEUE.has(method);
    for (let attempt = 1; ; attempt++) {
      if (id !== undefined) encoded.attempt = `${id}.${attempt}`;
      const startedAt = now();
      try {
        const until = Math.min(deadline, uncertainSince + windowMs);
        const channel = this.#channels.ready ?? (await this.#connect(until, signal));
        return await this.#send(channel, encoded, until, signal);
      } catch (reason) {
        const error = BbqError.from(reason);
        if (error.code === "NOT_FOUND" && DELETES.has(method) && uncertainSince < Infinity)
          return create(method.output);
        if (error.reason === "QUEUE_NOT_FOUND" && mayCreateQueues) {
          mayCreateQueues = false;
          const declared = requestQueues(request).filter((name) => this.declaredQueues.has(name));
          for (const name of new Set(declared)) await this.#createQueue(name, deadline, signal);
          if (declared.length > 0) continue;
        }
        if (!error.unprocessed) uncertainSince = Math.min(uncertainSince, startedAt);
        const leftMs = Math.min(deadline, uncertainSince + windowMs) - now() - ATTEMPT_TIME_MIN_MS;
        if (!this.#shouldRepeat(error) || leftMs <= (error.retryAfterMs ?? 0)) {
          const last = error.after(previous);
          if (method.idempotency === Idempotency.NO_SIDE_EFFECTS) throw last;
          const outcome = last.with({ unprocessed: uncertainSince === Infinity });
          throw outcome.withOutcome(NUMBERED.has(method) ? "stored" : "changed");
        }
        previous = error;
        // Shortened near the deadline, so that there is time for another attempt.
        await this.pause(Math.min(backoff.next(error), (leftMs + (error.retryAfterMs ?? 0)) / 2), signal);
      }
    }
  }

  /** Makes one attempt of a call that tests the connection: without an answer by `deadline`, it is left. */
  async probe<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    request: MessageInitShape<I>,
    deadline: number,
    signal: AbortSignal,
  ): Promise<MessageShape<O>> {
    const encoded = encode(method, request);
    const channel = this.#channels.ready ?? (await this.#connect(deadline, signal));
    try {
      return await this.#send(channel, encoded, deadline, signal);
    } catch (reason) {
      if (BbqError.from(reason).code === "DEADLINE_EXCEEDED") this.#channels.abandon(channel);
      throw reason;
    }
  }

  /** Runs a server stream, without retries, until it ends or `signal` aborts. */
  async *stream<I extends DescMessage, O extends DescMessage>(
    method: DescMethodServerStreaming<I, O>,
    request: MessageInitShape<I>,
    signal?: AbortSignal,
  ): AsyncIterable<MessageShape<O>> {
    const { namespace, bytes } = encode(method, request);
    const channel = this.#channels.ready ?? (await this.#connect(Infinity, signal));
    const metadata = this.#metadata(namespace);
    const call = channel.client.makeServerStreamRequest(
      path(method),
      same,
      decoder(method.output),
      bytes,
      metadata,
    );
    // Cancelling emits an error, possibly after the loop below has stopped listening.
    call.on("error", () => {}).on("metadata", (headers) => this.#channels.discover(headers));
    const forget = this.#onCancel(() => call.cancel(), signal);
    try {
      for await (const response of call) {
        this.#answered();
        yield response;
      }
    } catch (status) {
      throw this.#failed(channel, method, status as StatusObject, Infinity, signal);
    } finally {
      forget();
      call.cancel();
    }
  }

  /** Goes on to the next address, if there is one. For a stream that the server does not answer. */
  moveOn(): void {
    const channel = this.#channels.ready;
    if (channel !== undefined) this.#channels.moveOn(channel);
  }

  /** Waits for `ms`, or until the connection is closed or `signal` aborts. */
  async pause(ms: number, signal?: AbortSignal): Promise<void> {
    if (ms > 0) await this.#within(new Promise(() => {}), ms, signal);
  }

  /** Cancels all calls and closes. */
  close(): void {
    this.#isClosed = true;
    for (const cancel of this.#running) cancel();
    this.#channels.close();
  }

  /** Creates a queue with default settings, unless it exists or the token may not. */
  async #createQueue(name: string, deadline: number, signal?: AbortSignal): Promise<void> {
    await this.unary(AdminService.method.createQueue, { name }, deadline, signal).catch((error: BbqError) => {
      if (error.reason !== "QUEUE_EXISTS" && !lacksGrant(error)) throw error;
    });
  }

  /** Throws if one attempt on each address fails, or at `deadline`. */
  async #connect(deadline: number, signal?: AbortSignal): Promise<Channel> {
    if (this.#isClosed) throw closed("client");
    const channel = await this.#within(this.#channels.connect(), deadline - now(), signal);
    if (this.#isClosed) throw closed("client");
    if (signal?.aborted) throw new BbqError("CANCELLED", "the call was cancelled", { unprocessed: true });
    if (channel === undefined) throw this.failure ?? deadlineBeforeSend(`no connection to ${this.url}`);
    return channel;
  }

  #send<O extends DescMessage>(
    channel: Channel,
    { method, namespace, bytes, attempt }: Encoded<O>,
    deadline: number,
    signal?: AbortSignal,
  ): Promise<MessageShape<O>> {
    return new Promise((resolve, reject) => {
      const options = { deadline: Date.now() + Math.ceil(deadline - now()) };
      const onEnd = (status: StatusObject | null, response?: MessageShape<O>) => {
        forget();
        if (status !== null) return reject(this.#failed(channel, method, status, deadline, signal));
        this.#answered();
        resolve(response!);
      };
      const metadata = this.#metadata(namespace);
      if (attempt !== undefined) metadata.set(ATTEMPT_HEADER, attempt);
      const decode = decoder(method.output);
      const call = channel.client.makeUnaryRequest(
        path(method),
        same,
        decode,
        bytes,
        metadata,
        options,
        onEnd,
      );
      call.on("metadata", (headers) => this.#channels.discover(headers));
      const forget = this.#onCancel(() => call.cancel(), signal);
    });
  }

  #metadata(namespace: string): Metadata {
    const headers: Record<string, string> = {};
    const token = this.#credentials.token();
    if (token !== undefined) headers["authorization"] = `Bearer ${token}`;
    if (namespace !== "") headers[NAMESPACE_HEADER] = namespace;
    this.telemetry.tracing.injectHeaders(headers);
    return Metadata.fromHttp2Headers(headers);
  }

  #answered(): void {
    this.#hasAnswered = true;
    this.#transient = undefined;
    this.#credentials.accepted();
  }

  /** Converts the status of a failed attempt, and leaves the channel if another may do better. */
  #failed(
    channel: Channel,
    method: DescMethod,
    status: StatusObject,
    deadline: number,
    signal?: AbortSignal,
  ): BbqError {
    if (this.#isClosed) return new BbqError("CANCELLED", "the client was closed during the call");
    if (signal?.aborted) return new BbqError("CANCELLED", "the call was cancelled");
    const error = this.#credentials.review(statusError(status, channel.address.url, path(method)));
    if (error.transport !== undefined && deadline - now() < ATTEMPT_TIME_MIN_MS)
      return deadlineExceeded(status);
    if (status.metadata !== undefined) this.#channels.discover(status.metadata);
    if (error.awaitsCredential && this.#credentials.isBoundToConnection) this.#channels.abandon(channel);
    if (error.transient) this.#transient = { error, at: now() };
    if (isRefusal(error) || error.transport !== undefined) this.#channels.moveOn(channel);
    return error;
  }

  /** A certificate that has never worked is not waited for. */
  #shouldRepeat(error: BbqError): boolean {
    const isRefusedHandshake = error.transport === "misconfigured" && error.unprocessed;
    return error.awaitsCredential || (error.transient && (this.#hasAnswered || !isRefusedHandshake));
  }

  /** Waits for `work`. Returns undefined after `ms`, or when the connection is closed or `signal` aborts. */
  #within<T>(work: Promise<T>, ms: number, signal?: AbortSignal): Promise<T | undefined> {
    let cleanUp = () => {};
    return new Promise<T | undefined>((resolve, reject) => {
      const stopTimer = after(ms, () => resolve(undefined));
      const forget = this.#onCancel(() => resolve(undefined), signal);
      cleanUp = () => {
        stopTimer();
        forget();
      };
      work.then(resolve, reject);
    }).finally(() => cleanUp());
  }

  /** Calls `cancel` when the connection is closed or `signal` aborts, unless the result is called first. */
  #onCancel(cancel: () => void, signal?: AbortSignal): () => void {
    if (this.#isClosed || signal?.aborted) cancel();
    this.#running.add(cancel);
    signal?.addEventListener("abort", cancel);
    return () => {
      this.#running.delete(cancel);
      signal?.removeEventListener("abort", cancel);
    };
  }
}

/** For how long a call may be repeated after an attempt with an unknown outcome. */
function repeatWindowMs(method: DescMethod): number {
  if (NUMBERED.has(method)) return NUMBERED_WINDOW_MS;
  return method.idempotency !== Idempotency.IDEMPOTENCY_UNKNOWN || DELETES.has(method) ? Infinity : 0;
}

/** See "Late attempts" in docs/reference/protocol.md for the calls that need it. */
function needsAttemptHeader(method: DescMethod): boolean {
  return method.parent !== QueueService || method === QueueService.method.cancelMessage;
}

/** Throws INVALID_ARGUMENT if the request cannot be encoded. */
function encode<I extends DescMessage, O extends DescMessage>(
  method: DescMethod & { input: I; output: O },
  request: MessageInitShape<I>,
): Encoded<O> {
  try {
    const { buffer, byteOffset, length } = toBinary<I>(method.input, create<I>(method.input, request));
    const bytes = Buffer.from(buffer, byteOffset, length);
    return { method, namespace: requestNamespace(method, request), bytes };
  } catch (error) {
    throw invalidArgument(error);
  }
}

function decoder<O extends DescMessage>(output: O): (bytes: Buffer) => MessageShape<O> {
  // A copy, because message bodies are views of it, and a Buffer may be part of Node's shared pool.
  return (bytes) => fromBinary(output, new Uint8Array(bytes));
}

function same(bytes: Buffer): Buffer {
  return bytes;
}

function path({ parent, name }: DescMethod): string {
  return `/${parent.typeName}/${name}`;
}
