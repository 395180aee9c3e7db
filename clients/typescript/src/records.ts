// The record of an attempt: one log line in logfmt, and one sample of an OpenTelemetry histogram.
//
// Invariant: a record that is not logged costs no formatting, and a sample costs nothing without a meter provider.

import type { Delivery } from "./delivery.js";
import { describe, stackTrace } from "./failure.js";
import type { Nack } from "./stub.js";
import type { AttemptOutcome, AttemptRecord, Logger } from "./telemetry.js";
import { now } from "./time.js";
import { kindAttribute } from "./tracing.js";

const LEVELS: Record<AttemptOutcome, keyof Logger> = {
  succeeded: "info",
  snoozed: "info",
  cancelled: "info",
  retrying: "warn",
  lost: "warn",
  dead: "error",
};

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
    job.telemetry.attemptDurations?.record((now() - this.#startedAt) / 1_000, {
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
  // An at-most-once message never returns.
  if (job.receipt === "" || job.takesStart) return "dead";
  if (nack.snooze || nack.unstarted) return "snoozed";
  return nack.deadLetter || job.lastAttempt ? "dead" : "retrying";
}

function logfmt(fields: AttemptRecord): string {
  const quote = (text: string) => (/^[^\s"'=\p{Cc}]+$/u.test(text) ? text : JSON.stringify(text));
  return Object.entries(fields)
    .map(([key, value]) => `${key}=${quote(String(value))}`)
    .join(" ");
}
