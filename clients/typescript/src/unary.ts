// One try of a call with one answer, directly on an HTTP/2 stream.
//
// Connect's transport builds abort signals, web headers and a chain of generators for each call. That costs more than the call itself.
// This file never repeats a call, and has no clock.
//
// Always true: a call succeeds only with the status OK and exactly one whole message. It fails with a ConnectError, as streams do.

import { create, type DescMessage, type DescMethodUnary, fromBinary, type MessageInitShape, type MessageShape, toBinary } from "@bufbuild/protobuf";
import { Code, ConnectError } from "@connectrpc/connect";
import { validateResponse, validateTrailer } from "@connectrpc/connect/protocol-grpc";
import { type ClientHttp2Stream, constants, type IncomingHttpHeaders } from "node:http2";

import type { Nodes } from "./nodes.js";

/** The largest answer that is read: the server's stay below 4 MiB unless a single message is larger. */
export const RESPONSE_MAX = 64 * 1024 * 1024;
/** Each message follows a flag for compression and four bytes of length. */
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
    const stream = await this.nodes.request("POST", `/${parent.typeName}/${name}`, all, {}).catch((reason) => Promise.reject(broken(reason)));
    this.#stream = stream;
    const answer = this.#read(stream);
    if (this.#isCancelled) this.cancel();
    else stream.end(body);
    return fromBinary(output, onlyMessage(await answer));
  }

  cancel(): void {
    this.#isCancelled = true;
    this.#stream?.close(constants.NGHTTP2_CANCEL);
  }

  #read(stream: ClientHttp2Stream): Promise<Answer> {
    return new Promise((resolve, reject) => {
      const answer: Answer = { headers: {}, trailers: {}, chunks: [], length: 0 };
      let isWhole = false;
      stream.on("response", (headers) => {
        answer.headers = headers;
        // The server may refuse a call before it has read the request, and then reset the stream.
        if (headers[":status"] !== 200 || "grpc-status" in headers) resolve(answer);
      });
      stream.on("trailers", (trailers) => (answer.trailers = trailers));
      stream.on("data", (chunk: Buffer) => {
        this.nodes.notifyResponseByteRead(stream);
        answer.length += chunk.length;
        if (answer.length <= PREFIX + RESPONSE_MAX) answer.chunks.push(chunk);
        else reject(new ConnectError(`the answer is larger than ${RESPONSE_MAX} bytes`, Code.ResourceExhausted));
      });
      stream.on("end", () => {
        isWhole = "grpc-status" in answer.trailers;
        if (isWhole) resolve(answer);
      });
      stream.on("error", (error) => reject(broken(error)));
      stream.on("close", () => {
        if (!isWhole) reject(broken(new Error(`the stream closed without a status, with HTTP/2 code ${stream.rstCode}`)));
      });
    });
  }
}

interface Answer {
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

function onlyMessage({ headers, trailers, chunks, length }: Answer): Uint8Array {
  if (trailers["grpc-status"] !== "0") {
    const { headerError } = validateResponse(Number(headers[":status"]), web(headers));
    if (headerError !== undefined) throw headerError;
    validateTrailer(web(trailers), web(headers));
  }
  // Message bodies are views of this, so it must not come from the pool that all small Buffers share.
  const frame = Buffer.allocUnsafeSlow(length);
  let at = 0;
  for (const chunk of chunks) at += chunk.copy(frame, at);
  if (length < PREFIX || frame[0] !== 0 || frame.readUInt32BE(1) !== length - PREFIX) {
    throw new ConnectError("the answer is not exactly one uncompressed message", Code.Internal);
  }
  return new Uint8Array(frame.buffer, PREFIX);
}

function web(headers: IncomingHttpHeaders): Headers {
  return new Headers(Object.entries(headers).flatMap(([name, value]) => (name.startsWith(":") ? [] : [[name, String(value)]])));
}

function broken(reason: unknown): ConnectError {
  return ConnectError.from(reason, Code.Unavailable);
}
