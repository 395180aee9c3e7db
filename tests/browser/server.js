// JSON calls to the server under test, to set up queues and check results, and a proxy in front of it.

import { execFile } from "node:child_process";
import { once } from "node:events";
import { connect, createServer } from "node:net";
import { promisify } from "node:util";

export const address = process.env.BBQ_PAGE;
export const token = process.env.BBQ_TOKEN;

export async function call(method, request = {}) {
  const headers = { "content-type": "application/json", authorization: `Bearer ${token}` };
  const response = await fetch(`${address}/bbq.v1.${method}`, {
    method: "POST",
    headers,
    body: JSON.stringify(request),
  });
  const body = await response.json();
  if (!response.ok) throw new Error(`${method}: ${body.code}: ${body.message}`);
  return body;
}

/** The `#code=...` of the address that `bbq web` prints for a token. */
export async function loginFragment(secret = token) {
  const options = { env: { ...process.env, BBQ_TOKEN: secret } };
  const { stdout } = await promisify(execFile)(process.env.BBQ_BINARY, ["web", "--no-open"], options);
  return new URL(stdout).hash;
}

export const createQueue = (name, settings = {}) => call("AdminService/CreateQueue", { name, settings });

const base64 = (text) => Buffer.from(text).toString("base64");

/** Each message is a body, or `{ body, id, attributes, delay }`. */
export function publish(queue, ...messages) {
  const encoded = messages.map((message) => {
    const { body, ...rest } = message.body === undefined ? { body: message } : message;
    return { body: base64(body), ...rest };
  });
  return call("QueueService/Publish", { queue, messages: encoded });
}

export async function receive(queue, maxMessages = 10) {
  const request = { queue, maxMessages, wait: "10s", consumerName: "resizer-3" };
  return (await call("QueueService/Receive", request)).deliveries;
}

export const reportProgress = (queue, receipt, progress) =>
  call("QueueService/Extend", { queue, receipts: [receipt], progress: { [receipt]: base64(progress) } });

export const succeed = (queue, receipt, result) =>
  call("QueueService/Ack", { queue, receipts: [receipt], results: { [receipt]: base64(result) } });

/** The fields of a Nack request that dead-letters its messages. */
export const DEAD_LETTER = { action: "NACK_ACTION_DEAD_LETTER" };

/** Creates `source` with the dead-letter queue `failed`, and dead-letters one message per body. */
export async function deadLetter(source, failed, reason, ...bodies) {
  await createQueue(failed);
  await createQueue(source, { deadLetterQueue: failed });
  await publish(source, ...bodies);
  const receipts = (await receive(source, bodies.length)).map((delivery) => delivery.receipt);
  await call("QueueService/Nack", { queue: source, receipts, reason, ...DEAD_LETTER });
}

/** Publishes one message per body and fails it once. `nack` has further fields of the Nack request. */
export async function fail(queue, reason, bodies, nack = { delay: "3600s" }) {
  await publish(queue, ...bodies);
  const receipts = (await receive(queue, bodies.length)).map((delivery) => delivery.receipt);
  await call("QueueService/Nack", { queue, receipts, reason, ...nack });
}

/** Connects a worker that never settles anything. Resolves to a function that disconnects it. */
export async function subscribe(queue, consumerName, maxInFlight = 10) {
  const request = Buffer.from(JSON.stringify({ queue, consumerName, maxInFlight, leaseDuration: "3600s" }));
  const prefix = Buffer.alloc(5);
  prefix.writeUInt32BE(request.length, 1);
  const response = await fetch(`${address}/bbq.v1.QueueService/Subscribe`, {
    method: "POST",
    headers: { "content-type": "application/connect+json", authorization: `Bearer ${token}` },
    body: Buffer.concat([prefix, request]),
  });
  return () => response.body.cancel();
}

/** Creates a token with one grant and returns its secret. */
export async function tokenFor(permission, queuePattern = "") {
  const grants = [{ permission: `PERMISSION_${permission}`, queuePattern }];
  return (await call("AdminService/CreateToken", { name: permission.toLowerCase(), grants })).secret;
}

/** The bodies of a queue's messages, as text. */
export async function bodies(queue) {
  const { messages = [] } = await call("AdminService/PeekMessages", { queue, pageSize: 1000 });
  return messages.map(({ message }) => Buffer.from(message.body ?? "", "base64").toString());
}

/** A TCP proxy between the page and the server, to simulate a lost connection. */
export class TcpProxy {
  #sockets = new Set();
  #server = createServer((from) => {
    const to = connect({ host: new URL(address).hostname, port: new URL(address).port });
    for (const [one, other] of [
      [from, to],
      [to, from],
    ]) {
      this.#sockets.add(one);
      one.on("error", () => other.destroy()).on("close", () => this.#sockets.delete(one));
      one.pipe(other);
    }
  });
  #port = 0;

  static async start() {
    const proxy = new TcpProxy();
    await proxy.listen();
    return proxy;
  }

  get address() {
    return `http://127.0.0.1:${this.#port}`;
  }

  async listen() {
    this.#server.listen(this.#port, "127.0.0.1");
    await once(this.#server, "listening");
    this.#port = this.#server.address().port;
  }

  disconnect() {
    this.#server.close();
    this.#sockets.forEach((socket) => socket.destroy());
  }
}
