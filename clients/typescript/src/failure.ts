// How a handler fails: the errors that steer a nack, and the text of a failure for the log and the server.
//
// Invariant: nothing here throws, whatever was thrown: any value, hostile getters, proxies, cyclic causes.

import { inspect } from "node:util";

import { BbqError, isError } from "./error.js";
import { type Nack, REASON_BYTES_MAX } from "./stub.js";
import { escapeControls, truncate } from "./validation.js";

/** The room for the error's message in a reason, if a trace follows. */
const MESSAGE_BYTES_MAX = 512;
/** The room for a frame or a cause in a reason. Three of them fit beside the longest message. */
const LINE_BYTES_MAX = 156;
/** How many frames V8 captures once a worker has started. */
const FRAMES_MAX = 100;
/** How many errors of a chain of causes are looked at. */
const CHAIN_MAX = 16;

/** Throw this in a handler to dead-letter the message immediately. It may also be an error's `cause`. */
export class Permanent extends Error {
  override readonly name = "Permanent";
}

/** Throw this in a handler to retry the message after `delayMs` instead of the queue's backoff. */
export class RetryAfter extends Error {
  override readonly name = "RetryAfter";

  constructor(
    readonly delayMs: number,
    message?: string,
    options?: ErrorOptions,
  ) {
    super(message, options);
  }
}

/** Throw this in a handler to get the message again after `delayMs`. The attempt does not count. */
export class Snooze extends Error {
  override readonly name = "Snooze";

  constructor(readonly delayMs: number) {
    super(`snoozed for ${delayMs} ms`);
  }
}

/** The snooze of a job that this worker cannot start yet. It is no attempt, so it leaves no record. */
export class Deferral extends Snooze {
  /**
   * Only a job that waits for another worker has a `reason`. The server groups jobs by their reason, so the
   * reason has no value from the job.
   */
  constructor(
    delayMs: number,
    readonly reason?: string,
  ) {
    super(delayMs);
  }
}

/** Unlike `instanceof`, this matches across copies of the package. Next.js bundles several. */
const BRAND = Symbol.for("bbq-client.failure");
for (const [value, type] of Object.entries({ Permanent, RetryAfter, Snooze, Deferral }))
  Object.defineProperty(type.prototype, BRAND, { value });

function brandOf(thrown: unknown): unknown {
  return orElse(undefined, () => Object(thrown)[BRAND]);
}

export function isDeferral(thrown: unknown): boolean {
  return brandOf(thrown) === "Deferral";
}

/** The nack for what a handler has thrown. */
export function nackFor(thrown: unknown): Nack {
  const nack = orElse({}, () => requestedNack(thrown, 0));
  return nack.snooze ? nack : { ...nack, reason: reasonFor(thrown) };
}

/** The nack that the outermost error of a chain asks for. The members of an AggregateError must agree. */
function requestedNack(error: unknown, depth: number): Nack {
  const brand = brandOf(error);
  if (brand === "Permanent") return { deadLetter: true };
  // Without a compiler, a delay may be of any type.
  if (brand === "RetryAfter") return { delayMs: Number((error as RetryAfter).delayMs) };
  if (brand === "Snooze") return { delayMs: Number((error as Snooze).delayMs), snooze: true };
  if (brand === "Deferral") {
    const { delayMs, reason } = error as Deferral;
    return { delayMs, snooze: true, ...(reason && { reason }) };
  }
  if (depth >= CHAIN_MAX) return {};
  // Aggregates that contain themselves must not take exponential time.
  const causes = causesOf(error);
  const [first = {}, ...others] = causes.map((cause) => requestedNack(cause, depth + causes.length));
  return others.every((other) => String(Object.keys(other)) === String(Object.keys(first))) ? first : {};
}

/** Raises V8's default of 10 frames, which a library alone can fill. An application's own choice stays. */
export function deepenStackTraces(): void {
  // An assignment would throw under --frozen-intrinsics.
  if (Error.stackTraceLimit === 10) Reflect.set(Error, "stackTraceLimit", FRAMES_MAX);
}

/** The lines of a reason, in the order in which they get room. */
enum Rank {
  EssentialOwnFrame,
  FirstCause,
  PlaceOfError,
  OwnFrame,
  LaterCause,
  LibraryFrame,
}

interface Line {
  text: string;
  rank: Rank;
}

/** The error and its frames, innermost first, and then the causes. At most 1 KiB. */
function reasonFor(thrown: unknown): string {
  const lines = rankedFrames(thrown);
  for (const [index, cause] of chainOf(thrown).slice(1).entries()) {
    const rank = index === 0 ? Rank.FirstCause : Rank.LaterCause;
    lines.push({ text: truncate(`Caused by: ${describe(cause)}`, LINE_BYTES_MAX), rank });
    lines.push(...rankedFrames(cause).map((frame) => ({ ...frame, rank: Math.max(frame.rank, rank) })));
  }
  const first = oneLine(headline(thrown, lines.length > 0 ? MESSAGE_BYTES_MAX : REASON_BYTES_MAX));
  let room = REASON_BYTES_MAX - Buffer.byteLength(first);
  const kept = new Set<Line>();
  for (const line of [...lines].sort((a, b) => a.rank - b.rank)) {
    room -= Buffer.byteLength(line.text) + 1;
    if (room < 0) break;
    kept.add(line);
  }
  const texts = lines.filter((line) => kept.has(line)).map(({ text }) => text);
  return truncate([first, ...texts].join("\n"), REASON_BYTES_MAX);
}

/** The frames outside Node.js and the client. The application's innermost and outermost are essential. */
function rankedFrames(error: unknown): Line[] {
  const frames = framesOf(error).filter(isApplicationFrame);
  // Built-ins such as `Array.map` have no line number.
  const located = [...frames.keys()].filter((index) => /:\d+\)?$/.test(frames[index]!));
  const own = located.filter((index) => !/[/\\]node_modules[/\\]/.test(frames[index]!));
  // If the application is installed like a library, the outermost frame is still the handler's.
  const essential = [own[0], own.at(-1) ?? located.at(-1)];
  return frames.map((frame, index) => {
    const text = shortened(frame);
    if (essential.includes(index)) return { text, rank: Rank.EssentialOwnFrame };
    if (index === 0) return { text, rank: Rank.PlaceOfError };
    return { text, rank: own.includes(index) ? Rank.OwnFrame : Rank.LibraryFrame };
  });
}

/** Cuts the middle out of a long frame, which keeps the function, the file's name and the line. */
function shortened(frame: string): string {
  const half = LINE_BYTES_MAX / 2;
  const bytes = Buffer.from(frame);
  if (bytes.length <= LINE_BYTES_MAX) return frame;
  return `${truncate(frame, half - 3)}...${bytes
    .subarray(-half)
    .toString()
    .replace(/^\uFFFD+/, "")}`;
}

/** The whole stack trace, with causes. It leaves out other properties, which often hold credentials. */
export function stackTrace(thrown: unknown): string {
  const traces = chainOf(thrown).map((error) => {
    const frames = framesOf(error);
    const isOwn = orElse(false, () => error instanceof BbqError) && !frames.some(isApplicationFrame);
    return [headline(error), ...(isOwn ? [] : frames)].map(escapeControls).join("\n");
  });
  return traces.join("\nCaused by: ");
}

/** Any thrown value on one line: `Type: message` for an error. */
export function describe(thrown: unknown): string {
  return oneLine(headline(thrown));
}

function headline(thrown: unknown, messageBytesMax = Infinity): string {
  if (!isError(thrown)) {
    const print = () => (typeof thrown === "string" ? thrown : inspect(thrown, { breakLength: Infinity }));
    return truncate(orElse("an unprintable value was thrown", print) || '""', messageBytesMax);
  }
  // Many subclasses do not set a name.
  const type = orElse("", () => String(thrown.name === "Error" ? thrown.constructor.name : thrown.name));
  const message = orElse("(unprintable)", () => String(thrown.message));
  return [type || "Error", truncate(message, messageBytesMax)].filter(Boolean).join(": ");
}

function oneLine(text: string): string {
  return text.replace(/\s+/g, " ");
}

export function framesOf(thrown: unknown): string[] {
  const stack = orElse("", () => String((thrown as Error).stack));
  // The message may quote another stack trace, and may have been added to since the stack was written.
  const message = orElse("", () => String((thrown as Error).message));
  const lines = stack.split("\n").filter((line) => /^\s+at /.test(line));
  for (const quoted of message.split("\n").slice(1))
    if (lines[0] !== undefined && quoted.startsWith(lines[0])) lines.shift();
  return lines.map((line) => `  ${line.trim()}`);
}

/** Where the client's own frames point. Unknown in a bundle, where they cannot be told apart. */
const OWN_DIRECTORY = /([^( ]+\/)failure\.[jt]s:/.exec(framesOf(new Error())[0] ?? "")?.[1];

function isApplicationFrame(frame: string): boolean {
  return !/[( ]node:/.test(frame) && (OWN_DIRECTORY === undefined || !frame.includes(OWN_DIRECTORY));
}

/** The error, followed by its causes, breadth first. */
function chainOf(thrown: unknown): unknown[] {
  const chain = new Set([thrown]);
  for (const error of chain)
    for (const cause of causesOf(error)) if (chain.size < CHAIN_MAX) chain.add(cause);
  return [...chain];
}

function causesOf(thrown: unknown): unknown[] {
  return orElse([], () => {
    // The message of a BbqError already includes its cause.
    if (!isError(thrown) || thrown instanceof BbqError) return [];
    if (thrown instanceof AggregateError && thrown.errors.length > 0) return [...thrown.errors];
    return thrown.cause === undefined ? [] : [thrown.cause];
  });
}

function orElse<T>(fallback: T, read: () => T): T {
  try {
    return read();
  } catch {
    return fallback;
  }
}
