// An in-process HTTP/2 server on loopback, whose responses the tests script.

import { create, type MessageInitShape } from "@bufbuild/protobuf";
import { Code, ConnectError, type ServiceImpl } from "@connectrpc/connect";
import { connectNodeAdapter } from "@connectrpc/connect-node";
import { once } from "node:events";
import { createSecureServer, createServer, type IncomingHttpHeaders } from "node:http2";
import type { Http2SecureServer, Http2Server, ServerHttp2Session, ServerHttp2Stream } from "node:http2";
import type { AddressInfo } from "node:net";
import type { TestContext } from "node:test";

import { Client } from "../src/client.js";
import { AdminService } from "../src/gen/bbq/v1/admin_service_pb.js";
import {
  type PublishRequest,
  PublishResponseSchema,
  QueueService,
  type SubscribeRequest,
  type SubscribeResponseSchema,
} from "../src/gen/bbq/v1/queue_service_pb.js";
import { ErrorInfoSchema } from "../src/gen/google/rpc/error_details_pb.js";
import type { Published } from "../src/message.js";
import type { Profile } from "../src/profile.js";
import { duration } from "../src/time.js";
import type { Identity } from "./certificates.js";

type Calls = Partial<ServiceImpl<typeof QueueService>> & {
  admin?: Partial<ServiceImpl<typeof AdminService>>;
};
type Response = MessageInitShape<typeof SubscribeResponseSchema>;

const clients = new WeakMap<TestContext, Client[]>();

/** A client that is closed when the test ends, before its server is. */
export async function connect(context: TestContext, profile: Profile | string): Promise<Client> {
  const client = await Client.connect(profile);
  clients.set(context, [...(clients.get(context) ?? []), client]);
  return client;
}

/**
 * Serves `calls` without TLS until the test ends, and returns the URL. The first `draining` calls fail with
 * UNAVAILABLE and the given headers.
 */
export async function serve(context: TestContext, calls: Calls, draining = 0, headers = {}): Promise<string> {
  const respond = adapter(calls);
  let left = draining;
  const server = createServer((request, response) => {
    left -= 1;
    // A trailers-only response, as the real server sends it.
    const end = {
      "content-type": "application/grpc",
      "grpc-status": "14",
      "grpc-message": "the server is going away",
      ...headers,
    };
    if (left >= 0) request.stream.respond(end, { endStream: true });
    else respond(request, response);
  });
  const { port } = await listening(context, server);
  return `http://127.0.0.1:${port}`;
}

/**
 * Serves with TLS. `rotate` switches the certificate and drops all connections; `connections` counts them.
 */
export async function serveSecurely(context: TestContext, identity: Identity, calls: Calls) {
  const server = createSecureServer(identity, adapter(calls));
  let count = 0;
  server.on("connection", () => (count += 1));
  const { port, dropConnections } = await listening(context, server);
  const rotate = (other: Identity) => {
    server.setSecureContext(other);
    dropConnections();
  };
  return { url: `https://127.0.0.1:${port}`, rotate, connections: () => count };
}

/** Serves without TLS. `reset` ends the newest call with RST_STREAM INTERNAL_ERROR. */
export async function serveWithResets(context: TestContext, calls: Calls) {
  const server = createServer(adapter(calls));
  let reset = () => {};
  server.on("stream", (stream) => (reset = () => stream.destroy(new Error("reset"))));
  const { port } = await listening(context, server);
  return { url: `http://127.0.0.1:${port}`, reset: () => reset() };
}

/** Serves without TLS, and leaves each stream to the test. */
export async function serveStreams(
  context: TestContext,
  respond: (stream: ServerHttp2Stream, headers: IncomingHttpHeaders) => void,
): Promise<string> {
  const server = createServer().on("stream", (stream, headers) => {
    respond(stream.on("error", () => {}).resume(), headers);
  });
  const { port } = await listening(context, server);
  return `http://127.0.0.1:${port}`;
}

function adapter({ admin = {}, ...calls }: Calls) {
  return connectNodeAdapter({
    routes: (router) => router.service(QueueService, calls).service(AdminService, admin),
  });
}

/** The Subscribe streams that clients open. */
export class Streams {
  readonly #opened: Stream[] = [];
  readonly #waiting: ((stream: Stream) => void)[] = [];

  /** The handler of the Subscribe call. */
  readonly subscribe = (
    request: SubscribeRequest,
    { signal }: { signal: AbortSignal },
  ): AsyncIterable<Response> => {
    const stream = new Stream(request, signal);
    const waiting = this.#waiting.shift();
    if (waiting === undefined) this.#opened.push(stream);
    else waiting(stream);
    return stream.responses();
  };

  /** The next stream that a client opens. */
  async next(): Promise<Stream> {
    return this.#opened.shift() ?? new Promise((resolve) => this.#waiting.push(resolve));
  }
}

/** A first attempt whose receipt is also its body. */
export function delivery(receipt: string, leaseMs = 600_000) {
  const message = { body: new TextEncoder().encode(receipt) };
  const lease = duration(leaseMs);
  return { receipt, sequence: 1n, attempt: 1, message, leaseRemaining: lease, leaseDuration: lease };
}

/** One Subscribe stream, scripted by the test. */
export class Stream {
  readonly #responses: (Response | ConnectError)[] = [];
  #more = gate();
  /** Resolves when the client cancels the stream. */
  readonly cancelled: Promise<void>;

  constructor(
    readonly request: SubscribeRequest,
    signal: AbortSignal,
  ) {
    this.cancelled = new Promise((resolve) => signal.addEventListener("abort", () => resolve()));
    void this.cancelled.then(() => this.#more.open());
  }

  /** Sends a response, or ends the stream with an error. */
  send(respond: Response | ConnectError): void {
    this.#responses.push(respond);
    this.#more.open();
  }

  /** Delivers messages with these receipts, which are also their bodies. */
  deliver(...receipts: string[]): void {
    this.send({ deliveries: receipts.map((receipt) => delivery(receipt)) });
  }

  async *responses(): AsyncIterable<Response> {
    // Connect sends the headers only with the first message.
    yield {};
    if (this.request.closing && this.request.receipts.length === 0) return;
    let isCancelled = false;
    void this.cancelled.then(() => (isCancelled = true));
    while (!isCancelled) {
      const respond = this.#responses.shift();
      if (respond instanceof ConnectError) throw respond;
      if (respond !== undefined) yield respond;
      else await this.#more.opened;
      if (this.#responses.length === 0) this.#more = gate();
    }
  }
}

async function listening(
  context: TestContext,
  server: Http2Server | Http2SecureServer,
): Promise<{ port: number; dropConnections: () => void }> {
  const sessions = new Set<ServerHttp2Session>();
  (server as Http2Server).on("session", (session) => sessions.add(session));
  server.listen(0, "127.0.0.1");
  await once(server, "listening");
  const dropConnections = () => {
    for (const session of sessions) session.destroy();
  };
  context.after(async () => {
    await Promise.all((clients.get(context) ?? []).map((client) => client.close()));
    dropConnections();
    server.close();
  });
  return { port: (server.address() as AddressInfo).port, dropConnections };
}

/** A gRPC status with this `ErrorInfo` reason. */
export function statusError(code: Code, reason: string): ConnectError {
  const detail = { desc: ErrorInfoSchema, value: { reason, domain: "bbq.v1" } };
  return new ConnectError(`rejected: ${reason}`, code, undefined, [detail]);
}

/** The bodies of a publish. */
export function bodies(request: PublishRequest): string[] {
  return request.messages.map((message) => new TextDecoder().decode(message.body));
}

/** The response to a publish, with sequence numbers from `first`. */
export function published(
  request: PublishRequest,
  first = 1,
): MessageInitShape<typeof PublishResponseSchema> {
  return create(PublishResponseSchema, {
    results: request.messages.map((_, index) => ({ sequence: BigInt(first + index) })),
  });
}

/** Each message's sequence number, or the reason or code of its error. */
export async function outcomes(confirmations: Promise<Published>[]): Promise<string[]> {
  const settled = await Promise.allSettled(confirmations);
  return settled.map((one) =>
    one.status === "fulfilled" ? String(one.value.sequence) : (one.reason.reason ?? one.reason.code),
  );
}

/** Stops `performance.now()` at 0, and `setTimeout` with it. The result advances both. */
export function mockTime(context: TestContext): (ms: number) => void {
  let now = 0;
  context.mock.method(performance, "now", () => now);
  context.mock.timers.enable({ apis: ["setTimeout"] });
  return (ms) => {
    now += ms;
    context.mock.timers.tick(ms);
  };
}

/** A promise and its resolver. */
export function gate(): { opened: Promise<void>; open: () => void } {
  let open = () => {};
  const opened = new Promise<void>((resolve) => (open = resolve));
  return { opened, open };
}
