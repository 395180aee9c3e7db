// The view of one queue: its delivery status, statistics and actions, above the tabs for messages,
// consumers and settings.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { Poller, call, hasPermission, stream } from "../api.js";
import { age, count, parseAttributes, plural, rate, since, size, syncClock } from "../format.js";
import { navigate, routes } from "../navigation.js";
import {
  closeDialog,
  confirmAction,
  errorMessage,
  explanation,
  openDialog,
  pushSample,
  requestRender,
  showError,
  showSuccess,
  sparkline,
} from "../ui.js";
import { Consumers } from "./consumers.js";
import { Messages } from "./messages.js";
import { settingsTable } from "./settings.js";

const RATES = {
  published: "published/s",
  delivered: "delivered/s",
  redelivered: "redelivered/s",
  acked: "acked/s",
};
const SECTIONS = { "": "Messages", consumers: "Consumers", settings: "Settings" };

export class QueueView {
  readAt = 0;
  #queue = null;
  #stats = {};
  #oldest = null;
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
    this.#tabs = {
      "": new Messages(name, () => this.#pollers[1]?.refresh()),
      consumers: new Consumers(name),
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
    this.#tabs[this.#section]?.open();
  }

  close() {
    this.#pollers.forEach((poller) => poller.stop());
    this.#tabs[this.#section]?.close();
  }

  /** Switches to the tab that the URL names. */
  set section(section) {
    const next = section in SECTIONS ? section : "";
    if (next === this.#section) return;
    this.#tabs[this.#section]?.close();
    this.#section = next;
    this.#tabs[next]?.open();
  }

  keys() {
    const manage = hasPermission("MANAGE", this.name);
    return {
      Escape: { description: "back to all queues", run: () => navigate(routes.queues) },
      m: { description: "messages", run: () => navigate(routes.queue(this.name)) },
      c: { description: "consumers", run: () => navigate(routes.queue(this.name, "consumers")) },
      s: { description: "settings", run: () => navigate(routes.queue(this.name, "settings")) },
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
    const explaining = call("AdminService/ExplainDelivery", { queue: this.name }, signal);
    this.#explanation = await explaining.catch((error) => {
      if (signal.aborted) throw error;
      return null;
    });
    requestRender();
  }

  #setStats(stats = {}) {
    const names = ["ready", "leased", "delayed", "blocked", "dead", "bytes", "consumers"];
    this.#stats = Object.fromEntries(names.map((name) => [name, Number(stats[name] ?? 0)]));
    this.#oldest = stats.oldestPublishedAt ?? null;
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
    const { ready, delayed, blocked, dead } = this.#stats;
    const number = ready + delayed + blocked + dead;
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
    return html`
      <header class="bar">
        <h1><a href=${routes.queues}>Queues</a> / ${this.name}</h1>
        ${isPaused ? html`<span class="badge">paused</span>` : nothing}
        <span class="gap"></span>
        ${this.#queue ? this.#buttons(isPaused) : nothing}
      </header>
      ${errorMessage(this.#error)} ${this.#queue ? this.#content() : nothing}
    `;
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
      ${explanation(this.#explanation, this.#tabs[""].hasDeadLetters)} ${this.#statistics()}
      <nav class="tabs" aria-label="About this queue">
        ${Object.entries(SECTIONS).map(
          ([section, name]) =>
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

  #tab() {
    if (this.#section !== "settings") return this.#tabs[this.#section].template(this.#stats);
    return settingsTable(this.#queue, (queue) => ((this.#queue = queue), this.#refresh()));
  }

  #statistics() {
    const { ready, leased, delayed, blocked, dead, bytes, consumers } = this.#stats;
    const statistic = (name, value, isAlarm) =>
      html`<div>
        <dt>${name}</dt>
        <dd class=${isAlarm ? "alarm" : ""}>${value}</dd>
      </div>`;
    const top = Math.max(...Object.values(this.#samples).flat());
    const trend = (name) => html`${rate(this.#rates[name] ?? 0)} ${sparkline(this.#samples[name], top)}`;
    return html`<dl class="statistics">
      ${statistic("ready", count(ready))} ${statistic("leased", count(leased))}
      ${delayed ? statistic("delayed", count(delayed)) : nothing}
      ${blocked ? statistic("blocked", count(blocked)) : nothing}
      ${dead ? statistic("dead", count(dead), true) : nothing}
      ${statistic("oldest", this.#oldest ? age(since(this.#oldest)) : "–")} ${statistic("size", size(bytes))}
      ${statistic("consumers", count(consumers), !consumers && ready > 0 && !this.#tabs[""].hasDeadLetters)}
      ${Object.entries(RATES).map(([name, label]) => statistic(label, trend(name)))}
    </dl>`;
  }
}

const KEY_FIELD = html`<label>Ordering key <input name="key" spellcheck="false" /></label>`;
const DELAY_FIELD = html`<label
  >Delay in seconds <input name="delay" type="number" min="0" step="any"
/></label>`;

const base64 = (text) =>
  btoa(Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join(""));

/** Opens a form that publishes one test message. Resolves to true if it was published. */
function publish({ name, settings }) {
  let error = "";
  const hasOrder = ["ORDERING_FIFO", "ORDERING_BY_KEY"].includes(settings.ordering);

  async function submit(event) {
    event.preventDefault();
    const form = new FormData(event.target);
    try {
      const message = { body: base64(form.get("body")), attributes: parseAttributes(form.get("attributes")) };
      if (form.get("key")) message.orderingKey = form.get("key");
      if (Number(form.get("delay"))) message.delay = `${form.get("delay")}s`;
      const { results } = await call("QueueService/Publish", { queue: name, messages: [message] });
      closeDialog(true);
      showSuccess(`Published message ${results[0].sequence}.`);
    } catch (failure) {
      error = failure.message;
      requestRender();
    }
  }

  const submitOnCtrlEnter = (event) => {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) event.currentTarget.requestSubmit();
  };

  return openDialog(
    `Publish to ${name}`,
    () => html`
      <form @submit=${submit} @keydown=${submitOnCtrlEnter}>
        <label>Body <textarea name="body" rows="6" spellcheck="false" autofocus></textarea></label>
        <label
          >Attributes
          <textarea
            name="attributes"
            rows="2"
            spellcheck="false"
            placeholder="name=value, one per line"
          ></textarea>
        </label>
        ${settings.ordering === "ORDERING_BY_KEY" ? KEY_FIELD : nothing} ${hasOrder ? nothing : DELAY_FIELD}
        ${errorMessage(error)}
        <footer>
          <button type="button" @click=${() => closeDialog()}>Cancel</button>
          <button type="submit" class="primary">Publish</button>
        </footer>
      </form>
    `,
  );
}
