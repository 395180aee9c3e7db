// One server stream, directly on an HTTP/2 stream.
//
// Connect's transport drops what a stream has buffered when its connection breaks. The server does not send
// at-most-once messages again, so they would be lost.
//
// Invariant: every complete message that has arrived is yielded before the stream's error, unless the
// caller cancels. Errors are ConnectErrors.

import {
  create,
  type DescMessage,
  type DescMethodServerStreaming,
  fromBinary,
  type MessageInitShape,
  type MessageShape,
  toBinary,
} from "@bufbuild/protobuf";
import { Code, ConnectError } from "@connectrpc/connect";
import { validateResponse, validateTrailer } from "@connectrpc/connect/protocol-grpc";
import { type ClientHttp2Stream, constants, type IncomingHttpHeaders } from "node:http2";

import type { Nodes } from "./nodes.js";
import { framed, GRPC_HEADERS, PREFIX, RESPONSE_MAX, unavailable, webHeaders } from "./unary.js";

/** Sends the request, and resolves when the server has accepted it. The stream runs until `signal` aborts. */
export async function openStream<I extends DescMessage, O extends DescMessage>(
  nodes: Nodes,
  { input, output, parent, name }: DescMethodServerStreaming<I, O>,
  request: MessageInitShape<I>,
  headers: Record<string, string>,
  signal: AbortSignal,
): Promise<AsyncIterable<MessageShape<O>>> {
  const body = framed(toBinary(input, create(input, request)));
  checkCancelled(signal);
  const stream = await nodes
    .request("POST", `/${parent.typeName}/${name}`, { ...GRPC_HEADERS, ...headers })
    .catch((reason: unknown) => Promise.reject(unavailable(reason)));
  const response = new StreamResponse(stream, signal);
  stream.end(body);
  await response.accepted();
  return response.messages(output);
}

class StreamResponse {
  #headers: IncomingHttpHeaders | undefined;
  #trailers: IncomingHttpHeaders = {};
  #error: Error | undefined;
  #hasEnded = false;
  #wake = () => {};

  constructor(
    private readonly stream: ClientHttp2Stream,
    private readonly signal: AbortSignal,
  ) {
    const wake = () => this.#wake();
    const end = () => {
      this.#hasEnded = true;
      wake();
    };
    stream.on("response", (headers) => (this.#headers = headers));
    stream.on("trailers", (trailers) => (this.#trailers = trailers));
    stream.on("error", (error) => (this.#error = error));
    stream.on("response", wake).on("readable", wake).on("end", end).on("close", end);
    signal.addEventListener("abort", this.#release);
  }

  /** Waits for the headers. Throws if they refuse the call. */
  async accepted(): Promise<void> {
    try {
      while (this.#headers === undefined && !this.#hasEnded) await this.#nextEvent();
      if (this.#headers === undefined) throw this.#broken();
      const { headerError } = validateResponse(Number(this.#headers[":status"]), webHeaders(this.#headers));
      if (headerError !== undefined) throw headerError;
    } catch (error) {
      this.#release();
      throw error;
    }
  }

  async *messages<O extends DescMessage>(output: O): AsyncIterable<MessageShape<O>> {
    let [chunks, length, needed] = [[] as Buffer[], 0, PREFIX];
    try {
      for (let chunk = await this.#read(); chunk !== null; chunk = await this.#read()) {
        chunks.push(chunk);
        length += chunk.length;
        if (length < needed) continue;
        let rest = Buffer.concat(chunks, length);
        for (needed = frameLength(rest); rest.length >= needed; needed = frameLength(rest)) {
          // A copy, because message bodies are views of it.
          yield fromBinary(output, new Uint8Array(rest.subarray(PREFIX, needed)));
          checkCancelled(this.signal);
          rest = rest.subarray(needed);
        }
        [chunks, length] = [[rest], rest.length];
      }
      const status = { ...this.#headers, ...this.#trailers };
      if (!("grpc-status" in status)) throw this.#broken();
      validateTrailer(webHeaders(status), new Headers());
      if (length > 0) throw new ConnectError("the stream ended within a message", Code.Internal);
    } finally {
      this.#release();
    }
  }

  /** The next bytes, or null at the end. Unlike iteration, `read` also empties a destroyed stream. */
  async #read(): Promise<Buffer | null> {
    for (;;) {
      checkCancelled(this.signal);
      const chunk = this.stream.read() as Buffer | null;
      if (chunk !== null || this.#hasEnded) return chunk;
      await this.#nextEvent();
    }
  }

  async #nextEvent(): Promise<void> {
    if (!this.signal.aborted) await new Promise<void>((resolve) => (this.#wake = resolve));
    checkCancelled(this.signal);
  }

  #broken(): ConnectError {
    const problem = `the stream closed without a status, with HTTP/2 code ${this.stream.rstCode}`;
    return unavailable(this.#error ?? new Error(problem));
  }

  /** Cancels the stream unless it has ended. Unread data would keep it, and the process, alive. */
  readonly #release = () => {
    this.signal.removeEventListener("abort", this.#release);
    if (!this.stream.closed) this.stream.close(constants.NGHTTP2_CANCEL);
    this.stream.on("readable", () => this.stream.read()).read();
    this.#wake();
  };
}

/** The length of the frame at the start of `bytes`, as far as it is known. */
function frameLength(bytes: Buffer): number {
  if (bytes.length < PREFIX) return PREFIX;
  if (bytes[0] !== 0) throw new ConnectError("the response is compressed", Code.Internal);
  const length = bytes.readUInt32BE(1);
  if (length <= RESPONSE_MAX) return PREFIX + length;
  throw new ConnectError(`the response is larger than ${RESPONSE_MAX} bytes`, Code.ResourceExhausted);
}

function checkCancelled(signal: AbortSignal): void {
  if (signal.aborted) throw ConnectError.from(signal.reason, Code.Canceled);
}
