// Paces the uploads of one HTTP/2 connection, and makes their progress visible.
//
// Node.js can neither set TCP_NOTSENT_LOWAT nor see TCP's acknowledgements. On a slow link, megabytes would
// wait in the socket, with every ping, ack and extend behind them. So bodies are written in chunks, and each
// chunk is followed by a PING, whose answer acknowledges it.
//
// Invariant: a chunk is written only while less than a window is unacknowledged. The window is what the link
// has recently carried in two round trips plus QUEUE_MS, so it grows until the link's queue is that long.
// A chunk that flow control holds back counts only for its own namespace, whose cluster may be frozen.

/** The queueing delay to aim for. */
const QUEUE_MS = 300;
/** The window of an idle connection, in bytes. */
const WINDOW_MIN = 32 * 1024;
/** A chunk is an eighth of the window, within these bounds. Less than the minimum is not worth a ping. */
const CHUNK_MIN = 8 * 1024;
const CHUNK_MAX = 256 * 1024;

/** Writes at most `maxBytes`, and reports them to `Pacer.track`. */
type Write = (maxBytes: number) => void;

/** Sends a PING, and calls `done` with the round-trip time, or without one if there will be no answer. */
type Ping = (done: (roundTripMs?: number) => void) => void;

export class Pacer {
  /** In the order of their turns, with their namespaces. */
  readonly #waiting = new Map<Write, string>();
  /** By namespace: the bytes that are not in the socket yet. */
  readonly #unsent = new Map<string, number>();
  /** Bytes in the socket. */
  #unacknowledged = 0;
  /** Bytes in the socket that no ping follows yet. */
  #unpinged = 0;
  /** The acknowledged bytes as of `#acknowledgedAt`, with exponential decay. */
  #recent = 0;
  #acknowledgedAt = -Infinity;
  #roundTripMinMs = Infinity;

  constructor(private readonly ping: Ping) {}

  /** When the server last acknowledged a chunk, by `performance.now()`. */
  get acknowledgedAt(): number {
    return this.#acknowledgedAt;
  }

  /** Calls `write` once, when it is its turn and the window has room. That may be at once. */
  enqueue(write: Write, namespace: string): void {
    this.#waiting.set(write, namespace);
    this.#takeTurns();
  }

  /** Counts a chunk. Call the result when the chunk is in the socket or discarded; repeats are ignored. */
  track(bytes: number, namespace: string): () => void {
    this.#addUnsent(namespace, bytes);
    return () => {
      this.#addUnsent(namespace, -bytes);
      this.#unacknowledged += bytes;
      this.#unpinged += bytes;
      bytes = 0;
      if (this.#unpinged < CHUNK_MIN) return;
      const covered = this.#unpinged;
      this.#unpinged = 0;
      this.ping((roundTripMs) => this.#acknowledge(covered, roundTripMs));
    };
  }

  #addUnsent(namespace: string, bytes: number): void {
    const unsent = (this.#unsent.get(namespace) ?? 0) + bytes;
    if (unsent > 0) this.#unsent.set(namespace, unsent);
    else this.#unsent.delete(namespace);
  }

  #acknowledge(bytes: number, roundTripMs: number | undefined): void {
    this.#unacknowledged -= bytes;
    if (roundTripMs !== undefined) {
      this.#roundTripMinMs = Math.min(this.#roundTripMinMs, roundTripMs);
      this.#recent = this.#recentBytes() + bytes;
      this.#acknowledgedAt = performance.now();
    }
    this.#takeTurns();
  }

  #recentBytes(): number {
    if (this.#recent === 0) return 0;
    const ageMs = performance.now() - this.#acknowledgedAt;
    return this.#recent * Math.exp(-ageMs / (2 * this.#roundTripMinMs + QUEUE_MS));
  }

  #takeTurns(): void {
    const window = WINDOW_MIN + this.#recentBytes();
    const chunk = Math.min(Math.max(Math.floor(window / 8), CHUNK_MIN), CHUNK_MAX);
    for (const [write, namespace] of this.#waiting) {
      if (this.#unacknowledged >= window) return;
      if (this.#unacknowledged + (this.#unsent.get(namespace) ?? 0) >= window) continue;
      this.#waiting.delete(write);
      write(chunk);
    }
  }
}
