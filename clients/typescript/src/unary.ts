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

import type { Nodes } from "./nodes.js";

/** The largest accepted response. The server's stay below 4 MiB unless a single message is larger. */
export const RESPONSE_MAX = 64 * 1024 * 1024;
/** gRPC's message prefix: a compression flag and a 4-byte length. */
const PREFIX = 5;

export class UnaryCall<I extends DescMessage, O extends DescMessage> {
  #stream: ClientHttp2Stream | undefined;
  #isCancelled = false;

  constructor(
    private readonly nodes: Nodes,
    private readonly method: DescMethodUnary<I, O>,
  ) {}

  async send(request: MessageInitShape<I>, headers: Record<string, string>): Promise<MessageShape<O>> {
    const { input, output, parent, name } = this.method;
    const body = framed(toBinary(input, create(input, request)));
    const all = { "content-type": "application/grpc+proto", te: "trailers", ...headers };
    const stream = await this.nodes
      .request("POST", `/${parent.typeName}/${name}`, all, {})
      .catch((reason) => Promise.reject(unavailable(reason)));
    this.#stream = stream;
    const response = this.#read(stream);
    if (this.#isCancelled) this.cancel();
    else stream.end(body);
    return fromBinary(output, onlyMessage(await response));
  }

  cancel(): void {
    this.#isCancelled = true;
    this.#stream?.close(constants.NGHTTP2_CANCEL);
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

function framed(message: Uint8Array): Buffer {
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

function webHeaders(headers: IncomingHttpHeaders): Headers {
  return new Headers(
    Object.entries(headers).flatMap(([name, value]) => (name.startsWith(":") ? [] : [[name, String(value)]])),
  );
}

function unavailable(reason: unknown): ConnectError {
  return ConnectError.from(reason, Code.Unavailable);
}
