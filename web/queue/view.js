// The view of one queue: its delivery status, statistics, chart and actions, above the tabs for messages,
// failures, workers, schedules and settings.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { Poller, call, hasPermission, stream } from "../api.js";
import { Chart } from "../chart.js";
import { age, count, plural, rate, since, size, syncClock } from "../format.js";
import { navigate, routes } from "../navigation.js";
import { Schedules } from "../schedules/view.js";
import {
  confirmAction,
  errorMessage,
  explanation,
  pushSample,
  requestRender,
  scrollContainer,
  showError,
  showSuccess,
  sparkline,
} from "../ui.js";
import { Consumers } from "./consumers.js";
import { Failures } from "./failures.js";
import { lacksConsumer } from "./message.js";
import { Messages } from "./messages.js";
import { publish } from "./publish.js";
import { settingsTable } from "./settings.js";

/** The fields of `QueueStats` that count the messages that can still be delivered. */
const LIVE_STATES = ["ready", "leased", "scheduled", "retrying", "blocked"];
const RATES = {
  published: "published/s",
  delivered: "delivered/s",
  redelivered: "redelivered/s",
  acked: "acked/s",
};
const SECTIONS = {
  "": { name: "Messages", key: "m" },
  failures: { name: "Failures", key: "e" },
  consumers: { name: "Workers", key: "w" },
  schedules: { name: "Schedules", key: "t" },
  settings: { name: "Settings", key: "s" },
};

/** The tab that has the details or the remedy for a `BlockedReason`. */
const REMEDIES = {
  BLOCKED_REASON_FAILING: "failures",
  BLOCKED_REASON_CIRCUIT_OPEN: "failures",
  BLOCKED_REASON_DEAD_LETTERED: "failures",
  BLOCKED_REASON_CRASHING: "failures",
  BLOCKED_REASON_LOOK_AHEAD: "failures",
  BLOCKED_REASON_BUSY: "consumers",
  BLOCKED_REASON_WORKER_THROTTLED: "consumers",
  BLOCKED_REASON_DROPPED: "settings",
  BLOCKED_REASON_RATE_LIMIT: "settings",
  BLOCKED_REASON_KEY_LIMIT: "settings",
  BLOCKED_REASON_FULL: "settings",
};

/** A queue without a `dead_letter_queue` gets one with this suffix when it first needs it. */
const DEAD_SUFFIX = ".dead";

export class QueueView {
  readAt = 0;
  #queue = null;
  #stats = {};
  #oldest = null;
  #circuit = {};
  /** The dead-letter queue, if it exists and the token may see it. */
  #deadLetterQueue = null;
  /** The name of the queue whose default dead-letter queue this is, if any. */
  #defaultSource = "";
  #chart;
  #rates = {};
  #samples = { published: [], delivered: [], redelivered: [], acked: [] };
  #explanation = null;
  #error = "";
  #pollers = [];
  #section = "";
  #tabs;

  constructor(name) {
    this.name = name;
    this.title = name;
    this.#chart = new Chart(name);
    const changed = () => this.#pollers[1]?.refresh();
    this.#tabs = {
      "": new Messages(name, changed),
      failures: new Failures(name, changed),
      consumers: new Consumers(name),
      schedules: new Schedules(name),
    };
  }

  open() {
    const onError = (error) => ((this.#error = error.message), requestRender());
    this.#pollers = [
      new Poller(
        (signal) => this.#watchStats(signal),
        () => 1000,
        onError,
      ),
      new Poller(
        (signal) => this.#read(signal),
        () => 3000,
        onError,
      ),
    ];
    this.#chart.open();
    this.#tabs[this.#section]?.open();
  }

  close() {
    this.#pollers.forEach((poller) => poller.stop());
    this.#chart.close();
    this.#tabs[this.#section]?.close();
  }

  /** Switches to the tab that the URL names. */
  set section(section) {
    const next = Object.hasOwn(SECTIONS, section) ? section : "";
    if (next === this.#section) return;
    this.#tabs[this.#section]?.close();
    this.#section = next;
    this.#tabs[next]?.open();
  }

  keys() {
    const manage = hasPermission("MANAGE", this.name);
    return {
      Escape: { description: "back to all queues", run: () => navigate(routes.queues) },
      ...Object.fromEntries(
        Object.entries(SECTIONS).map(([section, { name, key }]) => [
          key,
          { description: `its ${name.toLowerCase()}`, run: () => navigate(routes.queue(this.name, section)) },
        ]),
      ),
      ...(hasPermission("PUBLISH", this.name) && {
        n: { description: "publish a new message", run: () => this.#publish() },
      }),
      ...(manage && { p: { description: "pause or resume", run: () => this.#pause() } }),
      ...this.#tabs[this.#section]?.keys(),
    };
  }

  async #watchStats(signal) {
    const request = { queue: this.name, interval: "1s" };
    for await (const { at, queues = [] } of stream("AdminService/WatchStats", request, signal, 10_000)) {
      syncClock(at);
      const [report = {}] = queues;
      this.#setStats(report.stats);
      for (const name of Object.keys(RATES)) {
        this.#rates[name] = report[`${name}PerSecond`] ?? 0;
        pushSample(this.#samples[name], this.#rates[name]);
      }
      requestRender();
    }
  }

  async #read(signal) {
    const { queue } = await call("AdminService/GetQueue", { name: this.name }, signal);
    this.#queue = queue;
    this.#setStats(queue.stats);
    this.#error = "";
    requestRender();
    // These are extras: the token may lack the permission, and the other queues need not exist.
    const optional = (method, request) =>
      call(method, request, signal).catch((error) => {
        if (signal.aborted) throw error;
        return null;
      });
    const other = async (name) =>
      (name && (await optional("AdminService/GetQueue", { name }))?.queue) || null;
    const [explanation, deadLetterQueue, source] = await Promise.all([
      optional("AdminService/ExplainDelivery", { queue: this.name }),
      other(deadLetterQueueOf(queue)),
      other(this.name.endsWith(DEAD_SUFFIX) && this.name.slice(0, -DEAD_SUFFIX.length)),
    ]);
    this.#explanation = explanation;
    this.#deadLetterQueue = deadLetterQueue;
    this.#defaultSource = source && deadLetterQueueOf(source) === this.name ? source.name : "";
    requestRender();
  }

  /** The queues whose dead letters this one is known to hold. */
  get #sources() {
    return [...new Set([this.#defaultSource, ...this.#tabs[""].sources])].filter(Boolean);
  }

  #setStats(stats = {}) {
    const names = [...LIVE_STATES, "dead", "bytes", "consumers", "waitingKeys"];
    this.#stats = Object.fromEntries(names.map((name) => [name, Number(stats[name] ?? 0)]));
    this.#oldest = stats.oldestPublishedAt ?? null;
    this.#circuit = { state: stats.circuitState, openedAt: stats.circuitOpenedAt };
    this.readAt = Date.now();
  }

  async #publish() {
    if (this.#queue && (await publish(this.#queue))) this.#refresh();
  }

  async #pause() {
    if (!this.#queue) return;
    const paused = !this.#queue.settings.paused;
    try {
      const request = { name: this.name, settings: { paused }, updateMask: "paused" };
      this.#queue = (await call("AdminService/UpdateQueue", request)).queue;
      showSuccess(
        paused
          ? `${this.name} is paused: publishing continues, delivery stops.`
          : `${this.name} delivers again.`,
      );
    } catch (error) {
      showError(`Updating ${this.name} failed`, error);
    }
    this.#refresh();
  }

  async #purge() {
    const { ready, scheduled, retrying, blocked, dead } = this.#stats;
    const number = ready + scheduled + retrying + blocked + dead;
    const text = `${plural(number, "message")} will be deleted permanently. Leased messages are kept.`;
    if (!(await confirmAction(`Delete all messages of ${this.name}?`, text, "Delete all"))) return;
    try {
      const { purged = 0 } = await call("AdminService/PurgeQueue", { name: this.name });
      showSuccess(`Deleted ${plural(purged, "message")}.`);
    } catch (error) {
      showError("Nothing was deleted", error);
    }
    this.#refresh();
  }

  #refresh() {
    this.#pollers[1]?.refresh();
    this.#tabs[this.#section]?.refresh?.();
  }

  template() {
    const isPaused = this.#queue?.settings.paused;
    return scrollContainer(html`
      <header class="bar">
        <h1><a href=${routes.queues}>Queues</a> / ${this.name}</h1>
        ${isPaused ? html`<span class="badge">paused</span>` : nothing}
        <span class="gap"></span>
        ${this.#queue ? this.#buttons(isPaused) : nothing}
      </header>
      ${errorMessage(this.#error)} ${this.#queue ? this.#content() : nothing}
    `);
  }

  #buttons(isPaused) {
    const button = (name, run) => html`<button type="button" @click=${() => run.call(this)}>${name}</button>`;
    return html`
      ${hasPermission("PUBLISH", this.name) ? button("Publish a message", this.#publish) : nothing}
      ${
        hasPermission("MANAGE", this.name)
          ? html`${button(isPaused ? "Resume" : "Pause", this.#pause)}
            ${button("Delete all messages", this.#purge)}`
          : nothing
      }
    `;
  }

  #content() {
    return html`
      ${this.#status()} ${this.#statistics()} ${this.#chart.template()}
      <nav class="tabs" aria-label="About this queue">
        ${Object.entries(SECTIONS).map(
          ([section, { name }]) =>
            html`<a
              href=${routes.queue(this.name, section)}
              aria-current=${section === this.#section ? "page" : nothing}
              >${name}</a
            >`,
        )}
      </nav>
      ${this.#tab()}
    `;
  }

  /** Whether messages are delivered, and if not, why. */
  #status() {
    const reason = this.#explanation?.blockedReason;
    const sources = this.#sources.map(
      (name, index) => html`${index ? ", " : ""}<a href=${routes.queue(name, "failures")}>${name}</a>`,
    );
    // The circuit's banner says the same, and comes from the statistics, which every token may read.
    const isRedundant =
      reason === "BLOCKED_REASON_CIRCUIT_OPEN" || (sources.length && lacksConsumer(this.#explanation));
    return html`
      <div role="status">${this.#circuitBanner()}</div>
      ${sources.length ? html`<p class="explanation">This queue holds the dead letters of ${sources}.</p>` : nothing}
      ${isRedundant ? nothing : explanation(this.#explanation, this.#linkTo(REMEDIES[reason]))}
    `;
  }

  #linkTo(section) {
    if (!section || section === this.#section || !hasPermission("MANAGE", this.name)) return nothing;
    return html`<a href=${routes.queue(this.name, section)}
      >See the ${SECTIONS[section].name.toLowerCase()}.</a
    >`;
  }

  #circuitBanner() {
    const link = this.#linkTo("failures");
    if (["CIRCUIT_STATE_OPEN", "CIRCUIT_STATE_HALF_OPEN"].includes(this.#circuit.state)) {
      return html`<p class="circuit open">
        <strong>The circuit is open.</strong> After a run of failures, one message at a time is delivered as a
        probe, and failures use no attempts. The first ack closes the circuit. ${link}
      </p>`;
    }
    if (this.#circuit.state !== "CIRCUIT_STATE_TIMED_OUT") return nothing;
    return html`<p class="circuit">
      <strong>The circuit breaker has timed out.</strong> No probe succeeded within <code>max_open</code>, so
      all messages are delivered again, and failures use attempts. The next ack resets it. ${link}
    </p>`;
  }

  #tab() {
    if (this.#section !== "settings") return this.#tabs[this.#section].template(this.#stats);
    return settingsTable(this.#queue, (queue) => ((this.#queue = queue), this.#refresh()));
  }

  #statistics() {
    const { ready, leased, scheduled, retrying, blocked, dead, bytes, consumers, waitingKeys } = this.#stats;
    const holdsDeadLetters = this.#sources.length > 0;
    const statistic = (name, value, isAlarm) =>
      html`<div class=${Object.values(RATES).includes(name) ? "medium" : nothing}>
        <dt>${name}</dt>
        <dd class=${isAlarm ? "alarm" : ""}>${value}</dd>
      </div>`;
    const top = Math.max(...Object.values(this.#samples).flat());
    const trend = (name) => html`${rate(this.#rates[name] ?? 0)} ${sparkline(this.#samples[name], top)}`;
    return html`<dl class="statistics">
      ${statistic(holdsDeadLetters ? "waiting" : "ready", count(ready))} ${statistic("leased", count(leased))}
      ${scheduled ? statistic("scheduled", count(scheduled)) : nothing}
      ${retrying ? statistic("retrying", count(retrying)) : nothing}
      ${blocked ? statistic("blocked", count(blocked)) : nothing}
      ${dead ? statistic("dead", count(dead), true) : nothing}
      ${this.#deadLetterQueue ? statistic("dead letters", deadLettersLink(this.#deadLetterQueue)) : nothing}
      ${waitingKeys ? statistic("waiting keys", count(waitingKeys)) : nothing}
      ${this.#circuit.openedAt ? statistic("circuit opened", `${age(since(this.#circuit.openedAt))} ago`, true) : nothing}
      ${statistic("oldest", this.#oldest ? age(since(this.#oldest)) : "–")} ${statistic("size", size(bytes))}
      ${statistic("workers", count(consumers), !consumers && ready > 0 && !holdsDeadLetters)}
      ${Object.entries(RATES).map(([name, label]) => statistic(label, trend(name)))}
    </dl>`;
  }
}

const deadLetterQueueOf = ({ name, settings }) =>
  settings.discardDeadLetters ? "" : settings.deadLetterQueue || name + DEAD_SUFFIX;

/** It names the queue, because other queues may share it. */
function deadLettersLink({ name, stats = {} }) {
  const number = LIVE_STATES.reduce((sum, state) => sum + Number(stats[state] ?? 0), 0);
  return html`<a class=${number ? "dead" : nothing} href=${routes.queue(name)}
    >${count(number)} <small>in ${name}</small></a
  >`;
}
