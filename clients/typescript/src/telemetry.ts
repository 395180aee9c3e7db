// Where a client sends its log lines, spans and metrics.
//
// Invariants:
// - OpenTelemetry's global providers and standard error are only defaults.
// - An application's logger cannot fail a job or the worker.
// - Text from a message or an error cannot control a terminal, or begin a line of the log.

import {
  createNoopMeter,
  type Histogram,
  type MeterProvider,
  metrics,
  type TextMapPropagator,
  type TracerProvider,
} from "@opentelemetry/api";
import { Console } from "node:console";
import { inspect } from "node:util";

import { invalidArgument } from "./error.js";
import { Tracing } from "./tracing.js";
import { escapeControls, type Shape } from "./validation.js";

const BUCKETS_SECONDS = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 1800];

/** Options of `Client.connect`, `Client.connectLazily` and `new Tasks`. */
export interface ClientOptions {
  /** Gets the log lines of the client, and of its workers that have no `logger`. Default: standard error. */
  logger?: Logger;
  /** Creates the client's spans. Default: the global provider. */
  tracerProvider?: TracerProvider;
  /** Writes a trace's context into messages, and reads it from them. Default: the global propagator. */
  propagator?: TextMapPropagator;
  /** Records the histogram `messaging.process.duration`. Default: the global provider. */
  meterProvider?: MeterProvider;
}

/** The runtime types of `ClientOptions`. */
export const CLIENT_OPTIONS: Shape<ClientOptions> = {
  logger: "checked by the caller",
  tracerProvider: "a TracerProvider",
  propagator: "a TextMapPropagator",
  meterProvider: "a MeterProvider",
};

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

/** Takes a client's or worker's log lines. `message` is the whole text. Only the record of an attempt has `fields`. */
export interface Logger {
  info(message: string, fields?: AttemptRecord): unknown;
  warn(message: string, fields?: AttemptRecord): unknown;
  error(message: string, fields?: AttemptRecord): unknown;
}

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
    return async (message, ...fields) => {
      // The remaining line breaks are those of a stack trace.
      const text = message.split("\n").map(escapeControls).join("\n");
      try {
        await logger[level](text, ...fields);
      } catch (error) {
        STANDARD_ERROR.error(`${text}\nThe logger has failed: ${inspect(error)}`);
      }
    };
  };
  return { info: method("info"), warn: method("warn"), error: method("error") };
}

/** The logger, tracer and meter of a client or a worker. */
export class Telemetry {
  /** Never throws. */
  readonly logger: Logger;
  #meter: { provider: MeterProvider; histogram: Histogram | undefined } | undefined;

  /** Throws INVALID_ARGUMENT for an unusable logger. */
  constructor(
    private readonly options: ClientOptions = {},
    readonly tracing: Tracing = new Tracing(options, (line) => this.logger.warn(line)),
  ) {
    this.logger = safeLogger(options.logger);
  }

  /** The telemetry of a worker, which may have its own logger. */
  withLogger(logger: Logger | undefined): Telemetry {
    return logger === undefined ? this : new Telemetry({ ...this.options, logger }, this.tracing);
  }

  /** Undefined without a provider. An application may register the global provider at any time. */
  get attemptDurations(): Histogram | undefined {
    const provider = this.options.meterProvider ?? metrics.getMeterProvider();
    if (this.#meter?.provider !== provider) {
      const meter = provider.getMeter("bbq-client");
      const histogram = meter.createHistogram("messaging.process.duration", {
        description: "The duration of a handler's attempt.",
        unit: "s",
        advice: { explicitBucketBoundaries: BUCKETS_SECONDS },
      });
      this.#meter = { provider, histogram: meter === createNoopMeter() ? undefined : histogram };
    }
    return this.#meter.histogram;
  }
}
