// The view of one queue: its delivery status, statistics, chart and actions, above the tabs for messages,
// backlog, jobs, failures, workers, schedules and settings.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { actionButton, runAction } from "../action.js";
import { Poller, call, getQueue, hasPermission, stream } from "../api.js";
import { Chart } from "../chart.js";
import { age, count, plural, rate, since, size, syncClock } from "../format.js";
import { navigate, routes } from "../navigation.js";
import { DEAD_SUFFIX, LIVE_STATES, deadLetterQueueName, depthOf } from "../queues/catalog.js";
import { Schedules } from "../schedules/view.js";
import {
  afterRender,
  errorMessage,
  explanation,
  pushSample,
  requestRender,
  scrollContainer,
  sparkline,
  withCode,
} from "../ui.js";
import { Backlogs } from "./backlog.js";
import { Consumers } from "./consumers.js";
import { Failures } from "./failures.js";
import { Jobs } from "./jobs.js";
import { deleteQueue, pauseAction, purgeQueue } from "./lifecycle.js";
import { lacksConsumer } from "./message.js";
import { Messages } from "./messages.js";
import { publish } from "./publish.js";
import { settingsTable } from "./settings.js";

const RATES = {
  published: "published/s",
  delivered: "delivered/s",
  redelivered: "redelivered/s",
  acked: "acked/s",
};
const SECTIONS = {
  "": { name: "Messages", key: "m" },
  backlog: { name: "Backlog", key: "b" },
  jobs: { name: "Jobs", key: "o" },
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
  BLOCKED_REASON_UNHANDLED: "failures",
  BLOCKED_REASON_HELD: "backlog",
  BLOCKED_REASON_BUSY: "consumers",
  BLOCKED_REASON_WORKER_THROTTLED: "consumers",
  BLOCKED_REASON_DROPPED: "settings",
  BLOCKED_REASON_RATE_LIMIT: "settings",
  BLOCKED_REASON_KEY_LIMIT: "settings",
  BLOCKED_REASON_QUEUE_IN_FLIGHT_LIMIT: "settings",
  BLOCKED_REASON_FULL: "settings",
};

/** The reasons whose explanation adds nothing to the banner of a failing queue. */
const REDUNDANT_REASONS = [
  "BLOCKED_REASON_RETRYING",
  "BLOCKED_REASON_FAILING",
  "BLOCKED_REASON_DEAD_LETTERED",
  "BLOCKED_REASON_CIRCUIT_OPEN",
  "BLOCKED_REASON_ORDER",
  "BLOCKED_REASON_EMPTY",
  "BLOCKED_REASON_LEASED",
  "BLOCKED_REASON_SCHEDULED",
];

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
  #showsDetails = false;
  #error = "";
  #pollers = [];
  #section = "";
  /** The part of the URL that the open tab has seen. */
  #shownRoute = "";
  /** Empty until the queue, and with it the token's permissions, have been read. */
  #tabs = {};

  constructor(name) {
    this.name = name;
    this.title = name;
    this.#chart = new Chart(name);
  }

  /** The tabs start afresh for a new queue of the same name, whose messages have the old ones' numbers. */
  #setQueue(queue) {
    const isSame = ["createdAt", "isDeadLetterQueue"].every(
      (field) => queue?.[field] === this.#queue?.[field],
    );
    this.#queue = queue;
    if (isSame) return;
    this.#tabs[this.#section]?.close();
    this.#tabs = queue ? this.#createTabs(queue) : {};
    this.#tabs[this.#section]?.open();
  }

  #createTabs(queue) {
    const { name } = queue;
    const changed = () => this.#pollers[1].refresh();
    return {
      "": new Messages(queue, changed),
      backlog: new Backlogs(name, changed),
      jobs: new Jobs(name),
      failures: new Failures(name, changed),
      consumers: new Consumers(name),
      schedules: new Schedules(name),
    };
  }

  open() {
    const onError = (error) => {
      if (error.reason === "QUEUE_NOT_FOUND") this.#setQueue(null);
      this.#error = error.message;
      requestRender();
    };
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
  }

  close() {
    this.#pollers.forEach((poller) => poller.stop());
    this.#chart.close();
    this.#tabs[this.#section]?.close();
  }

  /** Switches to the tab that the URL names. */
  show(route) {
    if (JSON.stringify(route) === this.#shownRoute) return;
    this.#shownRoute = JSON.stringify(route);
    const next = Object.hasOwn(SECTIONS, route.section) ? route.section : "";
    this.#tabs[this.#section]?.close();
    this.#section = next;
    this.#tabs[next]?.open();
  }

  keys() {
    const may = (permission) => this.#queue && hasPermission(permission, this.name);
    return {
      Escape: { description: "back to all queues", run: () => navigate(routes.queues) },
      ...Object.fromEntries(
        Object.entries(SECTIONS).map(([section, { name, key }]) => [
          key,
          { description: `its ${name.toLowerCase()}`, run: () => navigate(routes.queue(this.name, section)) },
        ]),
      ),
      ...(may("PUBLISH") && {
        n: { description: "publish a new message", run: () => publish(this.#queue, this.#refresh) },
      }),
      ...(may("MANAGE") && {
        p: { description: "pause or resume", run: () => runAction(pauseAction(this.#queue, this.#refresh)) },
      }),
      ...this.#tabs[this.#section]?.keys(),
    };
  }

  async #watchStats(signal) {
    const request = { queue: this.name, interval: "1s" };
    const reports = stream("AdminService/WatchStats", request, signal, 10_000);
    for await (const { sampledAt, queues = [] } of reports) {
      syncClock(sampledAt);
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
    const queue = await getQueue(this.name, signal);
    this.#setQueue(queue);
    this.#setStats(queue.stats);
    this.#error = "";
    requestRender();
    // These are extras: the token may lack the permission, and the other queues need not exist.
    const optional = (response) =>
      response.catch((error) => {
        if (signal.aborted) throw error;
        return null;
      });
    const other = (name) => (name ? optional(getQueue(name, signal)) : null);
    const [explanation, deadLetterQueue, source] = await Promise.all([
      hasPermission("READ", this.name)
        ? optional(call("AdminService/ExplainDelivery", { queue: this.name }, signal))
        : null,
      other(deadLetterQueueName(queue)),
      other(this.name.endsWith(DEAD_SUFFIX) && this.name.slice(0, -DEAD_SUFFIX.length)),
    ]);
    this.#explanation = explanation;
    this.#deadLetterQueue = deadLetterQueue;
    this.#defaultSource = source && deadLetterQueueName(source) === this.name ? source.name : "";
    requestRender();
  }

  /** The queues whose dead letters this one is known to hold. */
  get #sources() {
    return [...new Set([this.#defaultSource, ...this.#tabs[""].sources])].filter(Boolean);
  }

  #setStats(stats = {}) {
    const names = [...LIVE_STATES, "deadLetterPending", "bytes", "consumers", "waitingKeys", "pausedGroups"];
    this.#stats = Object.fromEntries(names.map((name) => [name, Number(stats[name] ?? 0)]));
    this.#oldest = stats.oldestPublishedAt ?? null;
    this.#circuit = { state: stats.circuitState, openedAt: stats.circuitOpenedAt };
    this.readAt = Date.now();
  }

  #refresh = () => {
    this.#pollers[1].refresh();
    this.#tabs[this.#section]?.refresh?.();
  };

  template() {
    const isPaused = this.#queue?.settings.paused;
    return scrollContainer(html`
      <header class="bar">
        <h1><a href=${routes.queues}>Queues</a> / ${this.name}</h1>
        ${isPaused ? html`<span class="badge">paused</span>` : nothing} ${this.#pausedGroupsBadge()}
        <span class="gap"></span>
        ${this.#queue ? this.#buttons(isPaused) : nothing}
      </header>
      ${errorMessage(this.#error)} ${this.#queue ? this.#content() : nothing}
    `);
  }

  #pausedGroupsBadge() {
    const number = this.#stats.pausedGroups;
    if (!number) return nothing;
    return html`<a class="badge" href=${routes.queue(this.name, "backlog")} @click=${scrollToTabs}
      >${count(number)} ${number === 1 ? "kind or key" : "kinds or keys"} paused</a
    >`;
  }

  #buttons(isPaused) {
    const publishButton = html`<button type="button" @click=${() => publish(this.#queue, this.#refresh)}>
      Publish a message
    </button>`;
    const pauseButton = actionButton(isPaused ? "Resume" : "Pause", pauseAction(this.#queue, this.#refresh));
    return html`
      ${hasPermission("PUBLISH", this.name) ? publishButton : nothing}
      ${hasPermission("MANAGE", this.name) ? pauseButton : nothing}
    `;
  }

  #content() {
    return html`<div class="queue-page">
      ${this.#status()}
      <div class="overview ${this.#section ? "medium" : ""}">
        ${this.#statistics()} ${this.#chart.template()}
      </div>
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
      <div class="tab">${this.#tab()}</div>
    </div>`;
  }

  /** Whether messages are delivered, and if not, why: a sentence, with the server's full text on request. */
  #status() {
    const reason = this.#explanation?.blockedReason;
    const sources = this.#sources.map(
      (name, index) => html`${index ? ", " : ""}<a href=${routes.queue(name, "failures")}>${name}</a>`,
    );
    const circuit = this.#circuitBanner();
    const failures = circuit ? null : this.#failureBanner();
    const hasBanner = Boolean(circuit ?? failures);
    const isRedundant =
      (hasBanner && REDUNDANT_REASONS.includes(reason)) ||
      (sources.length && lacksConsumer(this.#explanation));
    // The counts of failures change too often to be announced.
    return html`
      <div role="status">${circuit}</div>
      ${failures}
      ${sources.length ? html`<p class="explanation">This queue holds the dead letters of ${sources}.</p>` : nothing}
      ${isRedundant ? nothing : this.#summary(hasBanner)}
      ${this.#showsDetails ? html`<div class="full">${explanation(this.#explanation)}</div>` : nothing}
    `;
  }

  /** The first sentence of the server's explanation. A banner already has the failures and the details. */
  #summary(hasBanner) {
    if (!this.#explanation?.explanation) return nothing;
    const { explanation, advice, blockedReason } = this.#explanation;
    const [sentence, ...rest] = explanation.split(/(?<=\.)\s/);
    const remedy = REMEDIES[blockedReason];
    return html`<p class="explanation summary">
      ${withCode(sentence)} ${hasBanner && remedy === "failures" ? nothing : this.#buttonTo(remedy)}
      ${!hasBanner && (rest.length || advice) ? this.#detailsButton() : nothing}
    </p>`;
  }

  #buttonTo(section) {
    if (!section || section === this.#section || !hasPermission("READ", this.name)) return nothing;
    return html`<a class="button" href=${routes.queue(this.name, section)} @click=${scrollToTabs}
      >See the ${SECTIONS[section].name.toLowerCase()}</a
    >`;
  }

  #detailsButton() {
    if (!this.#explanation) return nothing;
    const toggle = () => ((this.#showsDetails = !this.#showsDetails), requestRender());
    return html`<button type="button" class="plain" aria-expanded=${this.#showsDetails} @click=${toggle}>
      Details
    </button>`;
  }

  #banner(sentence, tone) {
    return html`<div class="banner ${tone}">
      <p>${sentence}</p>
      ${this.#buttonTo("failures")} ${this.#detailsButton()}
    </div>`;
  }

  /** Like the circuit's banner, it comes from the statistics, which every token may read. */
  #failureBanner() {
    const { retrying, deadLetterPending } = this.#stats;
    const moved = depthOf(this.#deadLetterQueue);
    // Other queues may share a dead-letter queue that the settings name, so its messages need not be ours.
    const named = this.#queue.settings.deadLetterQueue;
    const own = deadLetterPending + (named ? 0 : moved);
    const clauses = [
      retrying && `${plural(retrying, "message")} ${retrying === 1 ? "waits" : "wait"} for a retry`,
      own && `${plural(own, "message")} ${own === 1 ? "has" : "have"} failed for good`,
      named && moved && `${plural(moved, "dead letter")} ${moved === 1 ? "is" : "are"} in ${named}`,
    ].filter(Boolean);
    if (clauses.length) return this.#banner(`${clauses.join(", and ")}.`, "failing");
    const keepsFailing = this.#explanation?.blockedReason === "BLOCKED_REASON_FAILING";
    return keepsFailing ? this.#banner("Messages are delivered, but keep failing.", "failing") : null;
  }

  #circuitBanner() {
    if (["CIRCUIT_STATE_OPEN", "CIRCUIT_STATE_HALF_OPEN"].includes(this.#circuit.state)) {
      const text = "Only probes are delivered, until one succeeds.";
      return this.#banner(html`<strong>The circuit is open.</strong> ${text}`, "failing");
    }
    if (this.#circuit.state !== "CIRCUIT_STATE_TIMED_OUT") return null;
    const text = "All messages are delivered again, and failures use attempts.";
    return this.#banner(html`<strong>The circuit breaker has timed out.</strong> ${text}`, "");
  }

  #tab() {
    if (this.#section !== "settings")
      return this.#tabs[this.#section].template(this.#stats, this.#queue.settings);
    return html`${settingsTable(this.#queue, this.#refresh)}
    ${hasPermission("MANAGE", this.name) ? this.#deleteButtons() : nothing}`;
  }

  #deleteButtons() {
    const button = (label, run) =>
      html`<button type="button" class="danger" @click=${() => run(this.#queue, this.#refresh)}>
        ${label}
      </button>`;
    return html`<div class="bar">
        ${button("Delete all messages", purgeQueue)}
        <span class="hint">Leased messages and the queue itself stay.</span>
      </div>
      <div class="bar">${button("Delete this queue", deleteQueue)}</div>`;
  }

  #statistics() {
    const { ready, leased, scheduled, retrying, blocked, deadLetterPending, bytes, consumers, waitingKeys } =
      this.#stats;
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
      ${deadLetterPending ? statistic("dead letters pending", count(deadLetterPending), true) : nothing}
      ${this.#deadLetterQueue ? statistic("dead letters", deadLettersLink(this.#deadLetterQueue)) : nothing}
      ${waitingKeys ? statistic("waiting keys", count(waitingKeys)) : nothing}
      ${this.#circuit.openedAt ? statistic("circuit opened", `${age(since(this.#circuit.openedAt))} ago`, true) : nothing}
      ${statistic("oldest", this.#oldest ? age(since(this.#oldest)) : "–")} ${statistic("size", size(bytes))}
      ${statistic("workers", count(consumers), !consumers && ready > 0 && !holdsDeadLetters)}
      ${Object.entries(RATES).map(([name, label]) => statistic(label, trend(name)))}
    </dl>`;
  }
}

/** In a low window, the tabs start below the screen. */
function scrollToTabs() {
  afterRender(() => {
    const tabs = document.querySelector(".tabs");
    if (tabs?.getBoundingClientRect().top > innerHeight / 2) tabs.scrollIntoView();
  });
}

/** It names the queue, because other queues may share it. */
function deadLettersLink(queue) {
  const { name } = queue;
  const number = depthOf(queue);
  return html`<a class=${number ? "dead" : nothing} href=${routes.queue(name)}
    >${count(number)} <small>in ${name}</small></a
  >`;
}
