// Schedules with their next run, problem and skipped times: the view of all, and the tab of one queue.
//
// The server lists only the schedules that the token may read.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { actionButton, openAction } from "../action.js";
import { hasPermission, includesPermission, managesAny, readsAny } from "../api.js";
import { age, count, dateTime, plural, since, until } from "../format.js";
import { Listing } from "../listing.js";
import { routes } from "../navigation.js";
import { dimmed, scrollContainer, table, withCode } from "../ui.js";
import { createSchedule, editSchedule, isDeclared, reread, showSchedule, wallClock } from "./form.js";

/** The schedules of one queue, or of all. Those with a problem come first. */
export class Schedules extends Listing {
  #queue;

  constructor(queue = "") {
    super({
      method: "AdminService/ListSchedules",
      request: { queue },
      field: "schedules",
      textOf: ({ name, spec }) => `${name} ${spec.queue}`,
      compare: (one, other) => Boolean(other.problem) - Boolean(one.problem),
    });
    this.#queue = queue;
  }

  get mayRead() {
    return this.#queue ? hasPermission("READ", this.#queue) : readsAny();
  }

  get mayManage() {
    return this.#queue ? hasPermission("MANAGE", this.#queue) : managesAny();
  }

  open() {
    if (this.mayRead) super.open();
  }

  keys() {
    return this.mayManage ? { a: { description: "add a schedule", run: () => this.#create() } } : {};
  }

  #changed = () => this.refresh();

  #create() {
    return createSchedule(this.#queue, this.#changed);
  }

  #runAction({ name, spec }) {
    return {
      key: `run schedule ${name}`,
      title: `Run the schedule ${name}`,
      changed: this.#changed,
      async run({ send }) {
        const { sequence, duplicate } = await send("AdminService/RunSchedule", { name });
        if (duplicate) return `Nothing was published: the last run of ${name} is unfinished.`;
        return `The schedule ${name} published message ${sequence} to ${spec.queue}.`;
      },
    };
  }

  #pauseAction({ name, spec }) {
    const paused = !spec.paused;
    return {
      key: `pause schedule ${name}`,
      title: `${paused ? "Pause" : "Resume"} the schedule ${name}`,
      changed: this.#changed,
      async run({ send }) {
        await send("AdminService/UpdateSchedule", { name, spec: { paused }, updateMask: "paused" });
        return paused ? `The schedule ${name} is paused.` : `The schedule ${name} runs again.`;
      },
    };
  }

  #delete(schedule) {
    const { name, spec } = schedule;
    const warning = isDeclared(spec)
      ? "Code declares this schedule, so the next worker that starts creates it again. A pause would stay."
      : "This can't be undone.";
    return openAction({
      title: `Delete the schedule ${name}?`,
      fields: html`<p>${warning} The messages that it has published stay.</p>`,
      verb: "Delete",
      tone: "danger",
      changed: this.#changed,
      async submit({ send }) {
        await reread(schedule);
        await send("AdminService/DeleteSchedule", { name });
        return `Deleted the schedule ${name}.`;
      },
    });
  }

  /** The filter and the button above the list. */
  controls() {
    if (!this.mayRead) return nothing;
    const problems = this.items.filter(({ problem }) => problem).length;
    return html`
      ${this.filterField(this.#queue ? "Filter by name" : "Filter by name or queue")}
      ${problems ? html`<span class="alarm">${plural(problems, "schedule")} can't publish</span>` : nothing}
      <span class="gap"></span>
      ${this.mayManage ? html`<button type="button" @click=${() => this.#create()}>Add a schedule</button>` : nothing}
    `;
  }

  list() {
    if (!this.mayRead) {
      return html`<p class="empty">
        Only a token with the read or manage permission on a queue can see its schedules.
      </p>`;
    }
    const columns = COLUMNS.filter(({ header }) => !this.#queue || header !== "queue");
    if (this.mayManage) {
      columns.push({ header: "actions", class: "buttons", cell: (schedule) => this.#buttons(schedule) });
    }
    return super.template(
      (schedules) => table("Schedules", columns, schedules, ({ name }) => name),
      "There are no schedules. A schedule publishes a message at the times of a cron expression, or at an interval.",
    );
  }

  /** The tab of a queue. */
  template() {
    return html`<div class="bar">${this.controls()}</div>
      ${this.list()}`;
  }

  #buttons(schedule) {
    if (!includesPermission(schedule.permissions, "MANAGE")) return nothing;
    const direct = (label, action) => actionButton(label, action, `${label} ${schedule.name}`);
    const opening = (label, open) =>
      html`<button type="button" aria-label=${`${label} ${schedule.name}`} @click=${open}>${label}</button>`;
    return html`
      ${direct("Run now", this.#runAction(schedule))}
      ${opening("Edit", () => editSchedule(schedule, this.#changed))}
      ${direct(schedule.spec.paused ? "Resume" : "Pause", this.#pauseAction(schedule))}
      ${opening("Delete", () => this.#delete(schedule))}
    `;
  }
}

export class SchedulesView {
  title = "Schedules";
  #schedules = new Schedules();

  get readAt() {
    return this.#schedules.readAt;
  }

  open() {
    this.#schedules.open();
  }

  close() {
    this.#schedules.close();
  }

  keys() {
    return {
      Escape: { description: "show all schedules again", run: () => this.#schedules.filter("") },
      ...this.#schedules.keys(),
    };
  }

  template() {
    return html`
      <header class="bar">
        <h1>Schedules</h1>
        ${this.#schedules.controls()}
      </header>
      ${scrollContainer(this.#schedules.list())}
    `;
  }
}

const secondLine = (content) => html` <span class="second-line">${content}</span>`;

const ago = (timestamp) =>
  html`<time datetime=${timestamp} title=${dateTime(timestamp)}>${age(since(timestamp))} ago</time>`;

function nextRun({ spec, problem, nextRuns: [next] = [], nextRunsLocal = [] }) {
  if (spec.paused) return html`<span class="badge">paused</span>`;
  if (!next) return dimmed("never");
  // Without a problem, a time in the past only means that the list is a moment old.
  const due = problem ? html`<span class="alarm">${age(since(next))} late</span>` : "now";
  return html`<span title=${nextRunsLocal.map(wallClock).join("\n")}>
    ${until(next) ? `in ${age(until(next) + 999)}` : due}${secondLine(wallClock(nextRunsLocal[0]))}
  </span>`;
}

/** The runs of a schedule share one ID, which names the latest. */
function jobLink({ queue, message }) {
  if (!message?.id) return nothing;
  return secondLine(html`<a href=${routes.job(queue, message.id)} title="See the latest run">no overlap</a>`);
}

const COLUMNS = [
  {
    header: "schedule",
    class: "wraps",
    cell: (schedule) => {
      const { name, spec, problem } = schedule;
      return html`<button type="button" title="See its message" @click=${() => showSchedule(schedule)}>
          ${name}</button
        >${jobLink(spec)}${problem ? html` <span class="problem">${withCode(problem)}</span>` : nothing}`;
    },
  },
  {
    header: "queue",
    class: "wraps",
    cell: ({ spec }) => html`<a data-open href=${routes.queue(spec.queue)}>${spec.queue}</a>`,
  },
  {
    header: "cron",
    class: "wraps",
    cell: ({ spec }) => html`<code>${spec.cron}</code>${secondLine(spec.timeZone)}`,
  },
  { header: "next run", cell: nextRun },
  {
    header: "last run",
    cell: ({ lastFiredAt, fired }) =>
      lastFiredAt ? html`${ago(lastFiredAt)}${secondLine(plural(fired, "run"))}` : dimmed("never"),
  },
  {
    header: "skipped",
    cell: ({ skipped, lastSkippedAt }) =>
      lastSkippedAt
        ? html`<span class="warning">${count(skipped)}</span>${secondLine(html`last ${ago(lastSkippedAt)}`)}`
        : dimmed("0"),
  },
];
