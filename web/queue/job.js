// The view of one message with an ID: its kind, body, state, times, progress, error and result, followed live.
//
// Invariant: IDs, kinds, bodies, progress, errors and results are untrusted, and are only ever rendered as text.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { openAction } from "../action.js";
import { Poller, call, getQueue, hasPermission } from "../api.js";
import { age, dateTime, duration, enumName, milliseconds, oneLine, plural, since, until } from "../format.js";
import { navigate, routes } from "../navigation.js";
import { dimmed, errorMessage, requestRender, scrollContainer, workerName } from "../ui.js";
import { Actions } from "./actions.js";
import { correctionButton } from "./correction.js";
import { groupText, holdState } from "./hold.js";
import { Body, earlierErrorList, preview, reasonText } from "./message.js";

/** Shorter than STALE_AFTER in api.js, so that a job without news does not look like a lost connection. */
const WAIT = "4s";
/** The pause between two calls, in milliseconds. It bounds the calls for a job that reports often. */
const PAUSE = 250;
/** A finished job is still read, because a redrive or a publish can use its ID again. */
const FINISHED_PAUSE = 3000;

const DROP_REASONS = {
  DROP_REASON_PURGED: "Its queue was purged.",
  DROP_REASON_DELETED: "It was deleted.",
  DROP_REASON_MOVED: "It was moved to another queue.",
  DROP_REASON_OVERFLOW: "The queue was full, and dropped it for a newer message.",
};

const dueIn = (readyAt) => (readyAt && until(readyAt) ? `in ${age(until(readyAt) + 999)}` : "now");

/** For each `JobState`: the colour of its badge, and a sentence about a status in that state. */
const STATES = {
  scheduled: { tone: "neutral", describe: ({ readyAt }) => `It is due ${dueIn(readyAt)}.` },
  ready: {
    tone: "neutral",
    describe: ({ pause }) =>
      pause ? "It waits for the end of a pause." : "It waits for its turn and a worker.",
  },
  running: {
    tone: "active",
    describe: ({ cancelRequested, attempts }) =>
      cancelRequested ? "Its worker has been asked to stop." : `A worker is on attempt ${attempts}.`,
  },
  retrying: { tone: "", describe: ({ readyAt }) => `The next attempt is due ${dueIn(readyAt)}.` },
  succeeded: { tone: "success", isFinal: true, describe: () => "Its worker acked it." },
  dead: {
    tone: "failing",
    isFinal: true,
    describe: ({ attempts = 0 }) => `The queue gave up after ${plural(attempts, "attempt")}.`,
  },
  cancelled: { tone: "neutral", isFinal: true, describe: () => "It gets no further attempt." },
  expired: { tone: "", isFinal: true, describe: () => "Its time to live passed." },
  dropped: { tone: "", isFinal: true, describe: ({ dropReason }) => DROP_REASONS[dropReason] ?? "" },
  replaced: { tone: "neutral", isFinal: true, describe: () => "A newer message took its place." },
};

const CANCEL_RESULTS = {
  CANCEL_RESULT_CANCELLED: "The job is cancelled.",
  CANCEL_RESULT_REQUESTED: "The worker is asked to stop. The job can still succeed.",
  CANCEL_RESULT_TOO_LATE: "Too late: the job had already finished.",
};

/** `JOB_STATE_READY` is `ready`. */
const stateName = ({ state }) => enumName(state, "JOB_STATE_").toLowerCase();

/** A state that a newer server adds comes after SUCCEEDED, and so is final. */
const stateOf = (status) => STATES[stateName(status)] ?? { tone: "", isFinal: true, describe: () => "" };

export const stateBadge = (status) =>
  html`<span class="badge state ${stateOf(status).tone}">${stateName(status)}</span>`;

/** How long the attempt took that ended the job; empty if none did. */
export function runTime({ startedAt, finishedAt }) {
  if (!startedAt || !finishedAt) return "";
  const time = Math.max(0, Date.parse(finishedAt) - Date.parse(startedAt));
  return time < 1000 ? `${time} ms` : duration(time);
}

export class JobView {
  readAt = 0;
  #status = null;
  #body = null;
  #result = null;
  /** The `queue` and `sequence` of the dead letter, if there is one that the token may retry. */
  #deadLetter = null;
  #mayCancel = false;
  /** The name of the worker that runs the job, if the token may see it. */
  #worker = "";
  #pause = PAUSE;
  #error = null;
  #poller = null;

  /** `name` is that of the queue. */
  constructor(name, id) {
    this.name = name;
    this.id = id;
    this.title = oneLine(id);
  }

  open() {
    const onError = (error) => {
      this.#error = error;
      this.#status = null;
      this.readAt = 0;
      requestRender();
    };
    this.#poller = new Poller(
      (signal) => this.#read(signal),
      () => this.#pause,
      onError,
    );
  }

  close() {
    this.#poller.stop();
  }

  keys() {
    const back = () => navigate(routes.queue(this.name, "jobs"));
    return {
      Escape: { description: "back to the queue's jobs", run: back },
      ...(this.#canCancel && { c: { description: "cancel the job", run: () => this.#cancel() } }),
      ...(this.#canRetry && {
        r: { description: "retry the job", run: () => this.#actions.run("retry", this.#selection) },
      }),
    };
  }

  get #canCancel() {
    const status = this.#status;
    return Boolean(status) && this.#mayCancel && !stateOf(status).isFinal && !status.cancelRequested;
  }

  get #canRetry() {
    return Boolean(this.#status && this.#deadLetter);
  }

  get #actions() {
    return new Actions(this.#deadLetter.queue, () => this.#poller.refresh());
  }

  get #selection() {
    return { sequences: [this.#deadLetter.sequence] };
  }

  #editButton() {
    if (!this.#deadLetter || !this.#body) return nothing;
    const deadLetter = { ...this.#deadLetter, source: this.name, id: this.id, text: this.#body.text };
    return correctionButton(deadLetter, () => this.#poller.refresh());
  }

  async #read(signal) {
    const get = (more) => call("QueueService/GetMessage", { queue: this.name, id: this.id, ...more }, signal);
    const known = this.#status;
    if (!known) await getQueue(this.name, signal);
    let response = known && (await get({ wait: WAIT, version: known.version }));
    // A body can be large and never changes, so it is read once for each message that takes the ID.
    if (!known || response.status.sequence !== known.sequence) {
      response = await get({ includeMessage: true });
      this.#body = response.message ? new Body(response.message.body) : null;
    }
    const { status, retryAfter, deadLetterQueue, deadLetterSequence, mayRedrive } = response;
    [this.#mayCancel, this.#worker] = [Boolean(response.mayCancel), response.consumerName ?? ""];
    this.#deadLetter = mayRedrive ? { queue: deadLetterQueue, sequence: deadLetterSequence } : null;
    // The same result keeps the format that the user has chosen.
    if (!this.#status || status.result !== this.#status.result) {
      this.#result = status.result ? new Body(status.result, "Result") : null;
    }
    this.#status = status;
    this.#pause = Math.max(milliseconds(retryAfter), stateOf(status).isFinal ? FINISHED_PAUSE : PAUSE);
    this.#error = null;
    this.readAt = Date.now();
    requestRender();
  }

  #cancel() {
    const request = { queue: this.name, id: this.id, sequence: this.#status.sequence };
    const text = "A waiting job is removed for good. A running one is asked to stop, and is not retried.";
    return openAction({
      title: `Cancel ${oneLine(this.id)}?`,
      fields: html`<p>${text}</p>`,
      verb: "Cancel the job",
      decline: "Keep it",
      tone: "danger",
      changed: () => this.#poller.refresh(),
      async submit({ send }) {
        const { result, status } = await send("QueueService/CancelMessage", request);
        if (result === "CANCEL_RESULT_TOO_LATE" && status.sequence !== request.sequence) {
          throw new Error(
            "Nothing was cancelled: this ID now belongs to a newer job. Look at that job first.",
          );
        }
        return CANCEL_RESULTS[result] ?? "The server has taken the request.";
      },
    });
  }

  template() {
    return scrollContainer(html`
      <header class="bar">
        <h1>
          <a href=${routes.queues}>Queues</a> / <a href=${routes.queue(this.name, "jobs")}>${this.name}</a> /
          <bdi>${oneLine(this.id)}</bdi>
        </h1>
      </header>
      ${this.#status ? this.#story(this.#status) : this.#placeholder()}
    `);
  }

  #placeholder() {
    if (!this.#error) return html`<p class="empty">Loading…</p>`;
    if (this.#error.reason !== "MESSAGE_NOT_FOUND") return errorMessage(this.#error.message);
    return html`<p class="empty">
      This queue has no job with this ID. A finished job is forgotten after the queue's
      <a href=${routes.queue(this.name, "settings")}>outcome_retention</a>.
    </p>`;
  }

  #story(status) {
    const { progress, lastError, unhandled, resultDropped } = status;
    const hasFailed = ["retrying", "dead"].includes(stateName(status));
    return html`<section class="job" aria-label="Job">
      <div class="headline">
        <p><span role="status">${stateBadge(status)}</span> ${stateOf(status).describe(status)}</p>
        ${
          hasFailed && hasPermission("READ", this.name)
            ? html`<a class="button" href=${routes.queue(this.name, "failures")}>See the failures</a>`
            : nothing
        }
        ${this.#canRetry ? this.#actions.button("Retry", "retry", this.#selection) : nothing}
        ${this.#editButton()}
        ${this.#canCancel ? html`<button type="button" @click=${() => this.#cancel()}>Cancel</button>` : nothing}
      </div>
      ${status.pause ? this.#pauseBanner(status.pause) : nothing}
      ${progress ? textBlock("Progress", preview(progress, Infinity)) : nothing}
      ${facts(status, this.#worker)} ${this.#body?.template(2)}
      ${lastError ? textBlock(unhandled ? "Waits for another worker" : "Last error", reasonText(lastError)) : nothing}
      ${earlierErrorList(status, 2)} ${this.#result?.template(2)}
      ${
        resultDropped
          ? html`<p class="warning">The result was not kept: it exceeded 16 KiB, or the disk was full.</p>`
          : nothing
      }
    </section>`;
  }

  #pauseBanner(pause) {
    return html`<div class="banner">
      <p>The <bdi>${groupText(pause)}</bdi> is ${holdState(pause)}.</p>
      ${
        hasPermission("READ", this.name)
          ? html`<a class="button" href=${routes.queue(this.name, "backlog")}>See the backlog</a>`
          : nothing
      }
    </div>`;
  }
}

const textBlock = (name, text) =>
  html`<h2>${name}</h2>
    <pre class="trace" tabindex="0" aria-label=${name}>${text}</pre>`;

function facts(status, worker) {
  const { kind, publishedAt, readyAt, startedAt, finishedAt, attempts = 0, sequence } = status;
  const past = (at) => at && html`${dateTime(at)} ${dimmed(`${age(since(at))} ago`)}`;
  const rows = [
    ["kind", kind && html`<bdi class="kind">${oneLine(kind)}</bdi>`],
    ["worker", worker && workerName(worker)],
    ["published", past(publishedAt)],
    ["due", readyAt && html`${dateTime(readyAt)} ${dimmed(dueIn(readyAt))}`],
    ["started", past(startedAt)],
    ["finished", past(finishedAt)],
    ["ran for", runTime(status)],
    ["attempts", String(attempts)],
    ["number", sequence],
  ].filter(([, value]) => value);
  return html`<dl>
    ${rows.map(
      ([name, value]) =>
        html`<dt>${name}</dt>
          <dd>${value}</dd>`,
    )}
  </dl>`;
}
