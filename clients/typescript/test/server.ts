// A server whose answers the test writes, over HTTP/2 on loopback.

import { create, type MessageInitShape } from "@bufbuild/protobuf";
import { Code, ConnectError, type ServiceImpl } from "@connectrpc/connect";
import { connectNodeAdapter } from "@connectrpc/connect-node";
import { once } from "node:events";
import { createSecureServer, createServer } from "node:http2";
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
import type { Profile } from "../src/profile.js";
import type { Identity } from "./certificates.js";

type Calls = Partial<ServiceImpl<typeof QueueService>> & { admin?: Partial<ServiceImpl<typeof AdminService>> };
type Answer = MessageInitShape<typeof SubscribeResponseSchema>;

const clients = new WeakMap<TestContext, Client[]>();

/** A client that is closed when the test ends, before its server is. */
export async function connect(context: TestContext, profile: Profile | string): Promise<Client> {
  const client = await Client.connect(profile);
  clients.set(context, [...(clients.get(context) ?? []), client]);
  return client;
}

/**
 * Serves these calls without TLS until the test ends; returns where. The first `draining` calls meet a server that is going away, and
 * sends these headers.
 */
export async function serve(context: TestContext, calls: Calls, draining = 0, headers = {}): Promise<string> {
  const answer = adapter(calls);
  let left = draining;
  const server = createServer((request, response) => {
    left -= 1;
    // As the server says it: with nothing but the end.
    const end = { "content-type": "application/grpc", "grpc-status": "14", "grpc-message": "the server is going away", ...headers };
    if (left >= 0) request.stream.respond(end, { endStream: true });
    else answer(request, response);
  });
  const { port } = await listening(context, server);
  return `http://127.0.0.1:${port}`;
}

/** Serves them with TLS; returns where, what gives the server another certificate and ends all connections, and how many came. */
export async function serveSecurely(context: TestContext, identity: Identity, calls: Calls) {
  const server = createSecureServer(identity, adapter(calls));
  let count = 0;
  server.on("connection", () => (count += 1));
  const { port, cut } = await listening(context, server);
  const become = (other: Identity) => {
    server.setSecureContext(other);
    cut();
  };
  return { url: `https://127.0.0.1:${port}`, become, connections: () => count };
}

/** Serves them without TLS. `reset` ends the newest call with RST_STREAM INTERNAL_ERROR. */
export async function serveWithResets(context: TestContext, calls: Calls) {
  const server = createServer(adapter(calls));
  let reset = () => {};
  server.on("stream", (stream) => (reset = () => stream.destroy(new Error("reset"))));
  const { port } = await listening(context, server);
  return { url: `http://127.0.0.1:${port}`, reset: () => reset() };
}

/** Serves without TLS, and leaves each stream to the test. */
export async function serveStreams(context: TestContext, answer: (stream: ServerHttp2Stream) => void): Promise<string> {
  const server = createServer().on("stream", (stream) => answer(stream.on("error", () => {}).resume()));
  const { port } = await listening(context, server);
  return `http://127.0.0.1:${port}`;
}

function adapter({ admin = {}, ...calls }: Calls) {
  return connectNodeAdapter({ routes: (router) => router.service(QueueService, calls).service(AdminService, admin) });
}

/** Subscribe streams, as the test writes them. */
export class Streams {
  readonly #opened: Stream[] = [];
  readonly #waiting: ((stream: Stream) => void)[] = [];

  /** What answers the call. */
  readonly subscribe = (request: SubscribeRequest, { signal }: { signal: AbortSignal }): AsyncIterable<Answer> => {
    const stream = new Stream(request, signal);
    const waiting = this.#waiting.shift();
    if (waiting === undefined) this.#opened.push(stream);
    else waiting(stream);
    return stream.answers();
  };

  /** The next stream that a client opens. */
  async next(): Promise<Stream> {
    return this.#opened.shift() ?? new Promise((resolve) => this.#waiting.push(resolve));
  }
}

/** One of them. */
export class Stream {
  readonly #answers: (Answer | ConnectError)[] = [];
  #more = gate();
  /** Until the client is gone. */
  readonly left: Promise<void>;

  constructor(
    readonly request: SubscribeRequest,
    signal: AbortSignal,
  ) {
    this.left = new Promise((resolve) => signal.addEventListener("abort", () => resolve()));
    void this.left.then(() => this.#more.open());
  }

  /** Sends an answer, or ends the stream with an error. */
  send(answer: Answer | ConnectError): void {
    this.#answers.push(answer);
    this.#more.open();
  }

  /** Delivers messages with these receipts, which are also their bodies. */
  deliver(...receipts: string[]): void {
    const delivery = (receipt: string) => ({ receipt, sequence: 1n, attempt: 1, message: { body: new TextEncoder().encode(receipt) } });
    this.send({ deliveries: receipts.map(delivery) });
  }

  async *answers(): AsyncIterable<Answer> {
    // The response begins with its first message, however empty.
    yield {};
    let isLeft = false;
    void this.left.then(() => (isLeft = true));
    while (!isLeft) {
      const answer = this.#answers.shift();
      if (answer instanceof ConnectError) throw answer;
      if (answer !== undefined) yield answer;
      else await this.#more.opened;
      if (this.#answers.length === 0) this.#more = gate();
    }
  }
}

async function listening(context: TestContext, server: Http2Server | Http2SecureServer): Promise<{ port: number; cut: () => void }> {
  const sessions = new Set<ServerHttp2Session>();
  (server as Http2Server).on("session", (session) => sessions.add(session));
  server.listen(0, "127.0.0.1");
  await once(server, "listening");
  const cut = () => {
    for (const session of sessions) session.destroy();
  };
  context.after(async () => {
    await Promise.all((clients.get(context) ?? []).map((client) => client.close()));
    cut();
    server.close();
  });
  return { port: (server.address() as AddressInfo).port, cut };
}

/** What the server says when it refuses for this reason. */
export function refusal(code: Code, reason: string): ConnectError {
  const detail = { desc: ErrorInfoSchema, value: { reason, domain: "bbq.v1" } };
  return new ConnectError(`refused: ${reason}`, code, undefined, [detail]);
}

/** The bodies of a publish. */
export function bodies(request: PublishRequest): string[] {
  return request.messages.map((message) => new TextDecoder().decode(message.body));
}

/** The answer to a publish whose first message gets the number `first`. */
export function published(request: PublishRequest, first = 1): MessageInitShape<typeof PublishResponseSchema> {
  return create(PublishResponseSchema, { results: request.messages.map((_, index) => ({ sequence: BigInt(first + index) })) });
}

/** A promise, and what resolves it. */
export function gate(): { opened: Promise<void>; open: () => void } {
  let open = () => {};
  const opened = new Promise<void>((resolve) => (open = resolve));
  return { opened, open };
}
