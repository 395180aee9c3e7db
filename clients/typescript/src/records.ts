// The record of an attempt: one log line in logfmt, and one sample of an OpenTelemetry histogram.
//
// Invariants:
// - An application's logger cannot fail a job or the worker.
// - A record that is not logged costs no formatting, and a sample costs nothing without a meter provider.

import { createNoopMeter, type Histogram, type MeterProvider, metrics } from "@opentelemetry/api";
import { Console } from "node:console";

import type { Delivery } from "./delivery.js";
import { invalidArgument } from "./error.js";
import { describe, stackTrace } from "./failure.js";
import type { Nack } from "./stub.js";
import { now } from "./time.js";
import { kindAttribute } from "./tracing.js";

/** How an attempt has ended. `lost` means that the lease was lost, or that the grace period has ended. */
export type AttemptOutcome = "succeeded" | "snoozed" | "cancelled" | "retrying" | "lost" | "dead";

/** The fields of an attempt's record. Their names are the same in all clients. */
export interface AttemptRecord {
  queue: string;
  /** The message's `kind`; empty if none. */
  task: string;
  /** The message's `id`; empty if none. */
  id: string;
  sequence: number;
  attempt: number;
  duration_ms: number;
  outcome: AttemptOutcome;
  /** `Type: message`, or the reason of the handler's own nack. Absent if nothing has failed. */
  error?: string;
}

/** Takes a worker's log lines. `message` is the whole text. Only the record of an attempt has `fields`. */
export interface Logger {
  info(message: string, fields?: AttemptRecord): unknown;
  warn(message: string, fields?: AttemptRecord): unknown;
  error(message: string, fields?: AttemptRecord): unknown;
}

const LEVELS: Record<AttemptOutcome, keyof Logger> = {
  succeeded: "info",
  snoozed: "info",
  cancelled: "info",
  retrying: "warn",
  lost: "warn",
  dead: "error",
};
const BUCKETS_SECONDS = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 1800];

let errorConsole: Console | undefined;

export const STANDARD_ERROR: Logger = {
  // `console.info` would write to standard output, which belongs to the application.
  info: (message) => (errorConsole ??= new Console(process.stderr)).info(`bbq: ${message}`),
  warn: (message) => console.warn(`bbq: ${message}`),
  error: (message) => console.error(`bbq: ${message}`),
};

/** Wraps a logger so that a line that it fails to log goes to standard error. Throws INVALID_ARGUMENT. */
export function safeLogger(logger: Logger = STANDARD_ERROR): Logger {
  const method = (level: keyof Logger): Logger["info"] => {
    if (typeof logger?.[level] !== "function")
      throw invalidArgument("`logger` must have the methods info, warn and error");
    return async (...line) => {
      try {
        await logger[level](...line);
      } catch (error) {
        STANDARD_ERROR.error(`${line[0]}\nThe logger has failed: ${stackTrace(error)}`);
      }
    };
  };
  return { info: method("info"), warn: method("warn"), error: method("error") };
}

/** Where a worker reports its attempts; see `WorkOptions`. The logger must not throw. */
export interface Reporting {
  logger: Logger;
  logSuccess: boolean;
  onError: ((error: unknown, job: Delivery) => void) | undefined;
}

/** One call of a handler, from its start to its record. */
export class Attempt {
  readonly #startedAt = now();
  /** Boxed, because a handler can throw `undefined`. */
  #failure: { error: unknown } | undefined;
  #hasEnded = false;

  constructor(
    private readonly job: Delivery,
    private readonly reporting: Reporting,
  ) {}

  /** Keeps the error for the record, and passes it to `onError`. */
  fail(error: unknown): void {
    this.#failure ??= { error };
    void this.#callOnError(error);
  }

  /** Reports a settlement that has failed after the handler's end. */
  failSettlement(error: unknown): void {
    this.reporting.logger.warn(`the settlement of ${this.job.label} has failed: ${stackTrace(error)}`);
    void this.#callOnError(error);
  }

  /** Writes the record, once. `requested` is the worker's nack, which counts unless the job is settled. */
  end(requested?: Nack): void {
    if (this.#hasEnded) return;
    this.#hasEnded = true;
    const { job } = this;
    const nack = job.settled ? job.settledNack : requested;
    const outcome = outcomeOf(job, nack);
    durationHistogram()?.record((now() - this.#startedAt) / 1_000, {
      "messaging.system": "bbq",
      "messaging.operation.name": "process",
      "messaging.destination.name": job.queue,
      ...kindAttribute(job.kind),
      "messaging.bbq.outcome": outcome,
    });

    let level = LEVELS[outcome];
    // A handler that throws after its own ack has succeeded, but its error must not go unseen.
    if (level === "info" && this.#failure !== undefined) level = "warn";
    if (level === "info" && !this.reporting.logSuccess) return;

    const fields: AttemptRecord = {
      queue: job.queue,
      task: job.kind,
      id: job.id,
      sequence: Number(job.sequence),
      attempt: job.attempt,
      duration_ms: Math.round(now() - this.#startedAt),
      outcome,
    };
    let trace = "";
    if (this.#failure !== undefined) {
      fields.error = describe(this.#failure.error);
      trace = stackTrace(this.#failure.error);
    } else if (level !== "info" && nack?.reason) {
      fields.error = nack.reason;
    }
    // A trace of one line would only repeat the error.
    this.reporting.logger[level](logfmt(fields) + (trace.includes("\n") ? `\n${trace}` : ""), fields);
  }

  async #callOnError(error: unknown): Promise<void> {
    const { onError, logger } = this.reporting;
    try {
      await onError?.(error, this.job);
    } catch (thrown) {
      logger.error(`onError of ${this.job.label} has failed: ${stackTrace(thrown)}`);
    }
  }
}

function outcomeOf(job: Delivery, nack: Nack | undefined): AttemptOutcome {
  if (job.isLost) return job.cancelRequested ? "cancelled" : "lost";
  if (nack === undefined) return "succeeded";
  if (job.cancelRequested) return "cancelled";
  // An at-most-once message has no receipt, and never returns.
  if (job.receipt === "") return "dead";
  if (nack.snooze || nack.unstarted) return "snoozed";
  return nack.deadLetter || job.lastAttempt ? "dead" : "retrying";
}

function logfmt(fields: AttemptRecord): string {
  const quote = (text: string) => (/^[^\s"'=\p{Cc}]+$/u.test(text) ? text : JSON.stringify(text));
  return Object.entries(fields)
    .map(([key, value]) => `${key}=${quote(String(value))}`)
    .join(" ");
}

let cached: { provider: MeterProvider; histogram: Histogram | undefined } | undefined;

/** Undefined without a provider. Unlike a tracer, a meter does not follow one that is registered later. */
function durationHistogram(): Histogram | undefined {
  const provider = metrics.getMeterProvider();
  if (cached?.provider !== provider) {
    const meter = provider.getMeter("bbq-client");
    const histogram = meter.createHistogram("messaging.process.duration", {
      description: "The duration of a handler's attempt.",
      unit: "s",
      advice: { explicitBucketBoundaries: BUCKETS_SECONDS },
    });
    cached = { provider, histogram: meter === createNoopMeter() ? undefined : histogram };
  }
  return cached.histogram;
}
