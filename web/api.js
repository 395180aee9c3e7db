// Access to the server: the session, the connection status, calls and polling.
//
// Calls use the Connect protocol with JSON. They throw `ApiError` if the server rejects them, and
// `ConnectionError` if it does not respond. An unauthenticated response logs the user out. Only the server knows
// the rules of permissions; the page remembers the server's answers.

import { requestRender } from "./ui.js";

const TOKEN_KEY = "bbq-token";

let login = new AbortController();

/** The token and what it allows. The token is kept for this tab only. */
export const session = {
  token: sessionStorage.getItem(TOKEN_KEY) ?? "",
  /** The response of GetServer; null until it arrives. */
  server: null,
  /** The error to show on the login form, if any. */
  loginError: "",
  /** Whether a login code is being exchanged for a session. */
  isRedeeming: false,
  /** The token's permissions on each queue that `getQueue` has read. */
  permissions: new Map(),
  /** Aborts when this login ends. */
  get signal() {
    return login.signal;
  },
};

/** The prefix of a session's secret, which takes the place of the token after a login with a code. */
const SESSION_PREFIX = "bbqs_";

/** Logs in with the one-time code in `#code=...`, and removes it from the URL and the tab's history. */
export async function logInFromUrl() {
  const found = /^#code=([\w-]+)/.exec(location.hash);
  if (!found) return;
  history.replaceState(null, "", location.pathname + location.search);
  logOut();
  session.isRedeeming = true;
  const reply = await postBearer("login", found[1])
    .then((response) => response.json())
    .catch(() => ({ message: "the server can't be reached; run `bbq web` again" }));
  session.isRedeeming = false;
  if (reply.session) logIn(reply.session);
  else logOut(reply.message);
}

const postBearer = (path, secret) =>
  fetch(path, { method: "POST", headers: { authorization: `Bearer ${secret}` }, credentials: "omit" });

export function logIn(token) {
  startSession(token, "");
  sessionStorage.setItem(TOKEN_KEY, token);
}

export function logOut(reason = "") {
  // If this fails, the session expires by itself.
  if (session.token.startsWith(SESSION_PREFIX)) postBearer("logout", session.token).catch(() => {});
  startSession("", reason);
  sessionStorage.removeItem(TOKEN_KEY);
}

function startSession(token, loginError) {
  login.abort();
  login = new AbortController();
  Object.assign(session, { token, loginError, server: null, permissions: new Map() });
  requestRender();
}

/** Reads a queue, and remembers the token's permissions on it. */
export async function getQueue(name, signal) {
  const { permissions } = session;
  const response = await call("AdminService/GetQueue", { name }, signal);
  permissions.set(name, response.permissions);
  return response.queue;
}

/** Whether a response's `permissions` include `READ`, `PUBLISH` or `MANAGE`. */
export const includesPermission = (permissions = [], permission) =>
  permissions.includes(`PERMISSION_${permission}`);

/** Whether the token has a permission on a queue. False until `getQueue` has read the queue. */
export const hasPermission = (permission, queue) =>
  includesPermission(session.permissions.get(queue), permission);

/** Whether the token may manage at least one queue. */
export const managesAny = () => includesPermission(session.server?.permissions, "MANAGE");

/** Whether the token may read at least one queue. */
export const readsAny = () => includesPermission(session.server?.permissions, "READ");

/** Whether the server is reachable. Times are by the browser's clock. */
export const connection = {
  /** When the connection was lost; 0 while connected. */
  lostSince: 0,
  reason: "",
  /** When the next retry is due; 0 if none is scheduled. */
  retryAt: 0,
};

/** Data older than this many milliseconds shows its age. */
const STALE_AFTER = 6000;

/** Whether data that was read at `readAt` may no longer be true. */
export const isStale = (readAt) =>
  Boolean(readAt) && (Date.now() - readAt > STALE_AFTER || connection.lostSince > 0);

let failures = 0;
let waiting = [];

function onConnected() {
  if (!connection.lostSince) return;
  failures = 0;
  connection.lostSince = 0;
  retryNow();
}

function onDisconnected(reason) {
  connection.reason = reason;
  connection.lostSince ||= Date.now();
  requestRender();
}

/** Wakes everything that is waiting for a retry. */
export function retryNow() {
  const ready = waiting;
  waiting = [];
  connection.retryAt = 0;
  ready.forEach((wake) => wake());
  requestRender();
}

/** Waits for the next retry, which all callers share. The backoff doubles from 1 s to 8 s. */
export function waitForRetry() {
  if (!connection.retryAt) {
    const delay = Math.min(8000, 1000 * 2 ** failures++);
    connection.retryAt = Date.now() + delay;
    setTimeout(retryNow, delay);
  }
  return new Promise((wake) => waiting.push(wake));
}

/** The server responded with an error. `reason` is that of its ErrorInfo, such as `MESSAGE_NOT_FOUND`. */
class ApiError extends Error {
  constructor({ code, message, details = [] }) {
    super(message || code);
    const info = details.find(({ type }) => type === "google.rpc.ErrorInfo")?.debug;
    this.code = code;
    this.reason = info?.reason;
    this.mayHaveApplied = info?.metadata?.applied !== "no";
  }
}

/** The server did not respond. */
export class ConnectionError extends Error {}

const RESPONSE_TIMEOUT = 30_000;
const END_STREAM_FLAG = 2;

/** A unary call: `call("AdminService/GetQueue", { name })`. */
export async function call(method, request = {}, signal, headers = {}) {
  const timeout = AbortSignal.timeout(RESPONSE_TIMEOUT);
  const abort = signal ? AbortSignal.any([signal, timeout]) : timeout;
  const allHeaders = { "content-type": "application/json", ...headers };
  const response = await post(method, allHeaders, JSON.stringify(request), abort, signal);
  return guarded(() => response.json(), signal);
}

/** A call that changes something, for action.js. The server refuses a copy that the browser resends by itself. */
export async function change(method, request, signal) {
  const id = crypto.getRandomValues(new BigUint64Array(2)).join("-");
  try {
    return await call(method, request, signal, { "bbq-attempt": `${id}.only` });
  } catch (error) {
    if (!(error instanceof ConnectionError || error.mayHaveApplied)) throw error;
    const cause = error instanceof ConnectionError ? `No answer: ${error.message}` : error.message;
    throw new Error(`${cause}. The change may have been made; check before you try again.`);
  }
}

/** A server-streaming call. It throws `ConnectionError` after `idleTimeout` ms without data. */
export async function* stream(method, request, signal, idleTimeout = RESPONSE_TIMEOUT) {
  const idle = new AbortController();
  let timer = setTimeout(() => idle.abort(), idleTimeout);
  try {
    const abort = AbortSignal.any([signal, idle.signal]);
    const headers = { "content-type": "application/connect+json" };
    const response = await post(method, headers, encodeEnvelope(request), abort, signal);
    const reader = response.body.getReader();
    let bytes = new Uint8Array();
    for (;;) {
      const { done, value } = await guarded(() => reader.read(), signal);
      if (done) throw connectionError("the server's response ended early");
      clearTimeout(timer);
      timer = setTimeout(() => idle.abort(), idleTimeout);
      onConnected();
      bytes = concat(bytes, value);
      for (let next = decodeEnvelope(bytes); next; next = decodeEnvelope(bytes)) {
        bytes = next.rest;
        if (next.flags & END_STREAM_FLAG) {
          if (next.content.error) throw apiError(next.content.error);
          return;
        }
        yield next.content;
      }
    }
  } finally {
    clearTimeout(timer);
    idle.abort();
  }
}

async function post(method, ownHeaders, body, abort, signal) {
  const headers = { ...ownHeaders, "connect-protocol-version": "1" };
  const { token } = session;
  if (token) headers.authorization = `Bearer ${token}`;
  // A relative URL, so that a proxy can serve the page under a path prefix.
  const request = { method: "POST", headers, body, signal: abort, cache: "no-store", credentials: "omit" };
  const response = await guarded(() => fetch(`bbq.v1.${method}`, request), signal);
  if (response.ok) {
    onConnected();
    return response;
  }
  const error = await response.json().catch(() => null);
  if (!error?.code) throw connectionError(`the response was HTTP ${response.status}`);
  onConnected();
  // The rejection of an earlier login must not end the current one.
  throw token === session.token ? apiError(error) : new ApiError(error);
}

/** Turns a failure of `read` into a `ConnectionError`, unless the caller aborted it. */
async function guarded(read, signal) {
  try {
    return await read();
  } catch (error) {
    if (signal?.aborted) throw error;
    throw connectionError(
      error.name === "TypeError" ? "the server can't be reached" : "the server doesn't respond",
    );
  }
}

function connectionError(reason) {
  onDisconnected(reason);
  return new ConnectionError(reason);
}

function apiError(error) {
  if (error.code === "unauthenticated") logOut(error.message);
  return new ApiError(error);
}

/** Connect's envelope: one byte of flags, four of length, then JSON. */
function encodeEnvelope(content) {
  const text = new TextEncoder().encode(JSON.stringify(content));
  const bytes = new Uint8Array(5 + text.length);
  new DataView(bytes.buffer).setUint32(1, text.length);
  bytes.set(text, 5);
  return bytes;
}

function decodeEnvelope(bytes) {
  if (bytes.length < 5) return null;
  const end = 5 + new DataView(bytes.buffer, bytes.byteOffset).getUint32(1);
  if (bytes.length < end) return null;
  const content = JSON.parse(new TextDecoder().decode(bytes.subarray(5, end)));
  return { flags: bytes[0], content, rest: bytes.subarray(end) };
}

function concat(a, b) {
  const bytes = new Uint8Array(a.length + b.length);
  bytes.set(a);
  bytes.set(b, a.length);
  return bytes;
}

/** Repeats a task while a view is open. It pauses while the tab is hidden or the server is unreachable. */
export class Poller {
  #controller = new AbortController();
  #isStopped = false;
  #onVisibilityChange = () => document.hidden && this.refresh();

  /**
   * `work(signal)` is the task, `interval()` returns the milliseconds between runs, and `onError` receives
   * the server's errors.
   */
  constructor(work, interval, onError) {
    document.addEventListener("visibilitychange", this.#onVisibilityChange);
    this.#run(work, interval, onError);
  }

  /** Aborts the current run and starts the next one immediately. */
  refresh() {
    this.#controller.abort();
  }

  stop() {
    this.#isStopped = true;
    document.removeEventListener("visibilitychange", this.#onVisibilityChange);
    this.#controller.abort();
  }

  async #run(work, interval, onError) {
    while (!this.#isStopped) {
      this.#controller = new AbortController();
      const { signal } = this.#controller;
      try {
        await untilVisible(signal);
        await work(signal);
        await sleep(interval(), signal);
      } catch (error) {
        if (signal.aborted) continue;
        if (error instanceof ConnectionError) {
          await waitForRetry();
        } else if (error instanceof ApiError) {
          onError(error);
          await sleep(Math.max(interval(), 5000), signal).catch(() => {});
        } else {
          throw error;
        }
      }
    }
  }
}

function sleep(milliseconds, signal) {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(resolve, milliseconds);
    signal.addEventListener("abort", () => (clearTimeout(timer), reject(signal.reason)), { once: true });
  });
}

function untilVisible(signal) {
  if (!document.hidden) return undefined;
  return new Promise((resolve, reject) => {
    document.addEventListener("visibilitychange", resolve, { once: true, signal });
    signal.addEventListener("abort", () => reject(signal.reason), { once: true });
  });
}
