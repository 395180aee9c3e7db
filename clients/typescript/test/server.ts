// The tests' surroundings: the real server, a proxy that records and disturbs calls, and a slow link.
//
// Each test file starts one server, from `BBQ_BINARY`. Each test has its own queue and proxy.

import { create, type DescMethod, fromBinary, type MessageShape, toBinary } from "@bufbuild/protobuf";
import { BinaryWriter, WireType } from "@bufbuild/protobuf/wire";
import { anyPack, AnySchema } from "@bufbuild/protobuf/wkt";
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import http2, { type IncomingHttpHeaders, type ServerHttp2Session, type ServerHttp2Stream } from "node:http2";
import net, { type AddressInfo } from "node:net";
import { after, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

import { isPem } from "../src/credentials.js";
import { ErrorInfoSchema, RetryInfoSchema } from "../src/gen/google/rpc/error_details_pb.js";
import {
  type AttemptRecord,
  Client,
  type ClientOptions,
  loadProfile,
  type Profile,
  type QueueSettings,
} from "../src/index.js";
import { Permission } from "../src/proto.js";
import { TestServer } from "../src/testing.js";

export const TIMEOUT = { timeout: 120_000 };

export const server = await TestServer.start();
after(() => server.stop());
export const profile = loadProfile(server.profile);
const token = profile.token!;
let queues = 0;

/** Creates a queue with an unused name. */
export async function createQueue(settings: QueueSettings = {}): Promise<string> {
  const name = `queue-${++queues}`;
  await server.client.ensureQueue(name, settings);
  return name;
}

/** A new queue, and a client that reaches the server through a proxy. */
export async function setUp(context: TestContext, settings: QueueSettings = {}) {
  const proxy = await Proxy.start(context);
  return { proxy, client: await proxy.connect(), queue: await createQueue(settings) };
}

/** A call that the proxy has received. */
export interface Call {
  method: string;
  headers: IncomingHttpHeaders;
  /** The request, with gRPC's prefix. */
  body: Buffer;
  stream: ServerHttp2Stream;
  /** Passes the call to the server, and by default its response to the client. */
  forward(to?: "client" | "nobody"): Promise<void>;
}

export class Proxy {
  readonly calls: Call[] = [];
  /** The open connections. */
  readonly sessions = new Set<ServerHttp2Session>();
  connections = 0;
  /** Decides what happens to each call. */
  onCall: (call: Call) => unknown = (call) => call.forward();
  /** Added to the headers of forwarded responses. */
  responseHeaders: Record<string, string> = {};
  url = "";
  readonly #clients: Client[] = [];
  readonly #upstream = http2
    .connect(server.url, { ca: isPem(profile.ca!) ? profile.ca : readFileSync(profile.ca!) })
    .on("error", () => {});

  private constructor(readonly listener: http2.Http2Server | http2.Http2SecureServer) {}

  /** Listens until the test ends, with TLS if there are `tls` options. */
  static async start(context: TestContext, tls?: http2.SecureServerOptions, port = 0): Promise<Proxy> {
    const listener = (tls ? http2.createSecureServer(tls) : http2.createServer()) as http2.Http2Server;
    const proxy = new Proxy(listener);
    listener.on("stream", (stream, headers) => void proxy.#receive(stream as ServerHttp2Stream, headers));
    listener.on("session", (session) => {
      proxy.connections += 1;
      proxy.sessions.add(session.on("close", () => proxy.sessions.delete(session)));
    });
    await once(listener.listen(port, "127.0.0.1"), "listening");
    proxy.url = `${tls ? "https" : "http"}://127.0.0.1:${(listener.address() as AddressInfo).port}`;
    context.after(async () => {
      proxy.restore();
      await Promise.all(proxy.#clients.map((client) => client.close()));
      proxy.stop();
      proxy.#upstream.destroy();
    });
    return proxy;
  }

  /** A client that is closed before the proxy is. */
  async connect(changes: Partial<Profile> = {}, options: ClientOptions = {}): Promise<Client> {
    const client = await Client.connect(
      {
        url: this.url,
        ...(changes.tokenFile ? {} : { token }),
        ...changes,
      },
      options,
    );
    this.#clients.push(client);
    return client;
  }

  /** Handles the next `count` calls of `method` with `handle`, and forwards all others. */
  intercept(method: string, handle: (call: Call) => unknown, count = Infinity): void {
    this.onCall = (call) => (call.method === method && count-- > 0 ? handle(call) : call.forward());
  }

  restore(): void {
    this.onCall = (call) => call.forward();
  }

  /** The requests of one method so far. */
  requests<M extends DescMethod>(method: M): MessageShape<M["input"]>[] {
    const calls = this.calls.filter((call) => call.method === method.name);
    return calls.map(({ body }) => fromBinary<M["input"]>(method.input, body.subarray(5)));
  }

  dropConnections(): void {
    for (const session of this.sessions) session.destroy();
  }

  stop(): void {
    this.listener.close();
    this.dropConnections();
  }

  async #receive(stream: ServerHttp2Stream, headers: IncomingHttpHeaders): Promise<void> {
    const chunks: Buffer[] = [];
    stream.on("error", () => {}).on("data", (chunk: Buffer) => chunks.push(chunk));
    await new Promise((resolve) => stream.on("end", resolve));
    const method = String(headers[":path"]).split("/")[2]!;
    const call: Call = {
      method,
      headers,
      body: Buffer.concat(chunks),
      stream,
      forward: (to) => this.#forward(call, to),
    };
    this.calls.push(call);
    this.onCall(call);
  }

  #forward({ headers, body, stream }: Call, to = "client"): Promise<void> {
    const upstream = this.#upstream.request({ ...headers, ":scheme": "https" }).on("error", () => {});
    upstream.end(body);
    stream.on("close", () => upstream.close(http2.constants.NGHTTP2_CANCEL));
    upstream.on("response", (response) => {
      if (to === "nobody" || stream.destroyed || stream.closed) return void upstream.resume();
      const endStream = "grpc-status" in response;
      stream.respond({ ...response, ...this.responseHeaders }, { endStream, waitForTrailers: !endStream });
      if (endStream) return void upstream.resume();
      let trailers = {};
      upstream.on("trailers", (received) => (trailers = received));
      upstream.pipe(stream.on("wantTrailers", () => stream.sendTrailers(trailers)));
    });
    return new Promise((resolve) => upstream.on("close", resolve));
  }
}

/** Answers a call with a proxy's error page. */
export function page(status: number): (call: Call) => void {
  return ({ stream }) => {
    stream.respond({ ":status": status, "content-type": "text/html" });
    stream.end(`<html><body><h1>${status}</h1></body></html>`);
  };
}

/** Answers a call with an error of BBQ, which asks for a retry after `seconds`. */
export function refuse({ stream }: Call, code: number, reason: string, seconds = 0n): void {
  const metadata = { applied: "no" };
  const info = create(ErrorInfoSchema, { domain: "bbq.v1", reason, metadata });
  const retry = create(RetryInfoSchema, { retryDelay: { seconds } });
  const status = new BinaryWriter();
  for (const detail of [anyPack(ErrorInfoSchema, info), anyPack(RetryInfoSchema, retry)])
    status.tag(3, WireType.LengthDelimited).bytes(toBinary(AnySchema, detail));
  const details = Buffer.from(status.finish()).toString("base64");
  const trailers = { "grpc-status": code, "grpc-status-details-bin": details };
  stream.respond({ "content-type": "application/grpc", ...trailers }, { endStream: true });
}

/** Lets the server apply a call, and resets the client's stream instead of answering. */
export async function loseAnswer(call: Call): Promise<void> {
  await call.forward("nobody");
  call.stream.close(http2.constants.NGHTTP2_INTERNAL_ERROR);
}

/** A profile for the server, behind a link that delays each direction by half of `roundTripMs`. */
export async function slowLink(context: TestContext, roundTripMs: number): Promise<Profile> {
  const listener = net.createServer({ noDelay: true }, (near) => {
    const far = net.connect({ host: "127.0.0.1", port: Number(new URL(server.url).port), noDelay: true });
    for (const [from, to] of [
      [near, far],
      [far, near],
    ] as const) {
      from.on("error", () => {}).unref();
      from.on("data", (data) => setTimeout(() => to.write(data), roundTripMs / 2));
      from.on("close", () => setTimeout(() => to.destroy(), roundTripMs / 2));
    }
  });
  await once(listener.listen(0, "127.0.0.1"), "listening");
  context.after(() => listener.close());
  return { ...profile, url: `https://127.0.0.1:${(listener.address() as AddressInfo).port}` };
}

/** A URL at which nothing listens. */
export const NOWHERE = "http://127.0.0.1:1";

/** Runs a program with a lazy `client` of `target`. Rejects unless it ends by itself, with exit code 0. */
export function runProgram(program: string, target: Profile = profile) {
  const prelude = `
    import { Client } from ${JSON.stringify(new URL("../src/index.js", import.meta.url))};
    const profile = ${JSON.stringify(target)};
    const client = Client.connectLazily(profile);`;
  const args = ["--expose-gc", "--input-type=module", "--eval", prelude + program];
  return promisify(execFile)(process.execPath, args, { timeout: 60_000 });
}

/** Polls until the condition holds. */
export async function until(condition: () => unknown): Promise<void> {
  const deadline = performance.now() + 60_000;
  while (!(await condition())) {
    assert(performance.now() < deadline, `it never happened: ${condition}`);
    await sleep(10);
  }
}

/** Polls until the queue has these numbers of messages. */
export function untilCounts(name: string, wanted: { ready: number; leased: number }): Promise<void> {
  return until(async () => {
    const { ready, leased } = (await server.client.admin.getQueue({ name })).queue!.stats!;
    return Number(ready) === wanted.ready && Number(leased) === wanted.leased;
  });
}

/** The bodies of a queue's messages, without consuming them. */
export async function peek(queue: string): Promise<string[]> {
  const { messages } = await server.client.admin.peekMessages({ queue, pageSize: 100 });
  return messages.map(({ message }) => Buffer.from(message?.body ?? "").toString());
}

/** A promise and its resolver. */
export function gate(): { opened: Promise<void>; open: () => void } {
  let open = () => {};
  const opened = new Promise<void>((resolve) => (open = resolve));
  return { opened, open };
}

/** A logger that keeps its lines as `LEVEL MESSAGE`, and its records. */
export function keptLog() {
  const lines: string[] = [];
  const records: (AttemptRecord & { level: string })[] = [];
  const keep = (level: string) => (message: string, fields?: AttemptRecord) => {
    lines.push(`${level} ${message}`);
    if (fields !== undefined) records.push({ level, ...fields });
  };
  return { lines, records, logger: { info: keep("info"), warn: keep("warn"), error: keep("error") } };
}

/** A profile whose token may publish and consume, but not manage. */
export async function profileWithoutManage(): Promise<Profile> {
  const grants = [Permission.PUBLISH, Permission.CONSUME].map((permission) => ({
    permission,
    queuePattern: "*",
  }));
  const { secret } = await server.client.admin.createToken({ name: "application", grants });
  return { ...profile, token: secret };
}
