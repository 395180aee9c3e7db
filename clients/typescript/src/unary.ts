// One attempt of a unary call, directly on an HTTP/2 stream.
//
// Connect's transport builds abort signals, web headers and a chain of generators for each call, which costs
// more than the call itself. Deadlines and retries are left to connection.ts.
//
// Invariant: a call succeeds only with status OK and exactly one complete message. It fails with a
// ConnectError, as streams do.

import {
  create,
  type DescMessage,
  type DescMethodUnary,
  fromBinary,
  type MessageInitShape,
  type MessageShape,
  toBinary,
} from "@bufbuild/protobuf";
import { Code, ConnectError } from "@connectrpc/connect";
import { validateResponse, validateTrailer } from "@connectrpc/connect/protocol-grpc";
import { type ClientHttp2Stream, constants, type IncomingHttpHeaders } from "node:http2";

import type { Attempt } from "./deadline.js";
import { QueueService } from "./gen/bbq/v1/queue_service_pb.js";
import type { Http2Connection } from "./http2.js";
import type { Nodes } from "./nodes.js";

/** The largest accepted response. The server's stay below 4 MiB unless a single message is larger. */
export const RESPONSE_MAX = 64 * 1024 * 1024;
/** gRPC's message prefix: a compression flag and a 4-byte length. */
export const PREFIX = 5;
/** The headers of every request. */
export const GRPC_HEADERS = { "content-type": "application/grpc+proto", te: "trailers" };

/** The calls that carry messages. The others are small or urgent, and overtake them. */
const PACED = new Set<unknown>([QueueService.method.publish, QueueService.method.transact]);

export class UnaryCall<I extends DescMessage, O extends DescMessage> implements Attempt {
  #stream: ClientHttp2Stream | undefined;
  #isCancelled = false;
  #isUploading = false;
  #bytes = 0;
  #movedAt = -Infinity;

  constructor(
    private readonly nodes: Nodes,
    private readonly connection: Http2Connection,
    private readonly method: DescMethodUnary<I, O>,
    readonly namespace: string,
  ) {}

  get bytes(): number {
    return this.#bytes;
  }

  /** An upload that waits for its turn is moving as long as those ahead of it are. */
  get movedAt(): number {
    return this.#isUploading ? Math.max(this.#movedAt, this.connection.pacer.acknowledgedAt) : this.#movedAt;
  }

  async send(request: MessageInitShape<I>, headers: Record<string, string>): Promise<MessageShape<O>> {
    const { input, output, parent, name } = this.method;
    const body = framed(toBinary(input, create(input, request)));
    const all = { ...GRPC_HEADERS, ...headers };
    const response = await new Promise<RawResponse>((resolve, reject) => {
      const open = () => {
        try {
          this.#stream = this.nodes.open(this.connection, `/${parent.typeName}/${name}`, all);
          resolve(this.#read(this.#stream));
        } catch (reason) {
          reject(unavailable(reason));
        }
        return this.#stream;
      };
      if (PACED.has(this.method)) this.#upload(body, open);
      else open()?.end(body);
    });
    return fromBinary(output, onlyMessage(response));
  }

  cancel(): void {
    this.#isCancelled = true;
    this.#stream?.close(constants.NGHTTP2_CANCEL);
  }

  /** Writes the body in turns. The stream opens with the first, because the server ends one that idles. */
  #upload(body: Buffer, open: () => ClientHttp2Stream | undefined): void {
    const { pacer } = this.connection;
    let offset = 0;
    let onWritten = () => {};
    const write = (maxBytes: number) => {
      if (this.#isCancelled) return;
      const stream = this.#stream ?? open()?.once("close", () => onWritten());
      if (!stream?.writable || stream.destroyed) return;
      const chunk = body.subarray(offset, offset + maxBytes);
      if (offset > 0) this.#moved(chunk.length);
      offset += chunk.length;
      onWritten = pacer.track(chunk.length, this.namespace);
      stream.write(chunk, () => {
        onWritten();
        if (offset < body.length) pacer.enqueue(write, this.namespace);
      });
      if (offset < body.length) return;
      stream.end();
      this.#movedAt = this.movedAt;
      this.#isUploading = false;
    };
    this.#isUploading = true;
    pacer.enqueue(write, this.namespace);
  }

  #moved(bytes: number): void {
    this.#bytes += bytes;
    this.#movedAt = performance.now();
  }

  #read(stream: ClientHttp2Stream): Promise<RawResponse> {
    return new Promise((resolve, reject) => {
      const response: RawResponse = { headers: {}, trailers: {}, chunks: [], length: 0 };
      let isComplete = false;
      stream.on("response", (headers) => {
        response.headers = headers;
        // The server may reject a call before reading the request, and then reset the stream.
        if (headers[":status"] !== 200 || "grpc-status" in headers) resolve(response);
      });
      stream.on("trailers", (trailers) => (response.trailers = trailers));
      stream.on("data", (chunk: Buffer) => {
        this.#moved(chunk.length);
        response.length += chunk.length;
        if (response.length <= PREFIX + RESPONSE_MAX) response.chunks.push(chunk);
        else
          reject(
            new ConnectError(`the response is larger than ${RESPONSE_MAX} bytes`, Code.ResourceExhausted),
          );
      });
      stream.on("end", () => {
        isComplete = "grpc-status" in response.trailers;
        if (isComplete) resolve(response);
      });
      stream.on("error", (error) => reject(unavailable(error)));
      stream.on("close", () => {
        if (!isComplete)
          reject(
            unavailable(new Error(`the stream closed without a status, with HTTP/2 code ${stream.rstCode}`)),
          );
      });
    });
  }
}

interface RawResponse {
  headers: IncomingHttpHeaders;
  trailers: IncomingHttpHeaders;
  chunks: Buffer[];
  length: number;
}

export function framed(message: Uint8Array): Buffer {
  const frame = Buffer.allocUnsafe(PREFIX + message.length);
  frame[0] = 0;
  frame.writeUInt32BE(message.length, 1);
  frame.set(message, PREFIX);
  return frame;
}

function onlyMessage({ headers, trailers, chunks, length }: RawResponse): Uint8Array {
  if (trailers["grpc-status"] !== "0") {
    const { headerError } = validateResponse(Number(headers[":status"]), webHeaders(headers));
    if (headerError !== undefined) throw headerError;
    validateTrailer(webHeaders(trailers), webHeaders(headers));
  }
  // Message bodies are views of this buffer, so it must not come from Node's shared pool.
  const frame = Buffer.allocUnsafeSlow(length);
  let offset = 0;
  for (const chunk of chunks) offset += chunk.copy(frame, offset);
  if (length < PREFIX || frame[0] !== 0 || frame.readUInt32BE(1) !== length - PREFIX) {
    throw new ConnectError("the response is not exactly one uncompressed message", Code.Internal);
  }
  return new Uint8Array(frame.buffer, PREFIX);
}

export function webHeaders(headers: IncomingHttpHeaders): Headers {
  return new Headers(
    Object.entries(headers).flatMap(([name, value]) => (name.startsWith(":") ? [] : [[name, String(value)]])),
  );
}

export function unavailable(reason: unknown): ConnectError {
  return ConnectError.from(reason, Code.Unavailable);
}
