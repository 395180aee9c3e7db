// Schedules with their next run, problem and skipped times: the view of all, and the tab of one queue.
//
// The server lists only the schedules that the token may read.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { call, hasPermission, managesAny, readsAny } from "../api.js";
import { age, count, dateTime, plural, since, until } from "../format.js";
import { Listing } from "../listing.js";
import { routes } from "../navigation.js";
import { confirmAction, dimmed, scrollContainer, showError, showSuccess, table, withCode } from "../ui.js";
import { createSchedule, editSchedule, wallClock } from "./form.js";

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

  async #create() {
    if (await createSchedule(this.#queue)) this.refresh();
  }

  async #edit(schedule) {
    if (await editSchedule(schedule)) this.refresh();
  }

  async #run({ name, spec }) {
    try {
      const { sequence, duplicate } = await call("AdminService/RunSchedule", { name });
      showSuccess(
        duplicate
          ? `Nothing was published: the last run of ${name} is unfinished.`
          : `The schedule ${name} published message ${sequence} to ${spec.queue}.`,
      );
    } catch (error) {
      showError(`Running the schedule ${name} failed`, error);
    }
  }

  async #pauseOrResume({ name, spec }) {
    const paused = !spec.paused;
    try {
      await call("AdminService/UpdateSchedule", { name, spec: { paused }, updateMask: "paused" });
      showSuccess(paused ? `The schedule ${name} is paused.` : `The schedule ${name} runs again.`);
    } catch (error) {
      showError(`Updating the schedule ${name} failed`, error);
    }
    this.refresh();
  }

  async #delete({ name }) {
    const text = "This can't be undone. The messages that it has published stay.";
    if (!(await confirmAction(`Delete the schedule ${name}?`, text, "Delete"))) return;
    try {
      await call("AdminService/DeleteSchedule", { name });
      showSuccess(`Deleted the schedule ${name}.`);
    } catch (error) {
      showError(`Deleting the schedule ${name} failed`, error);
    }
    this.refresh();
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
    if (!hasPermission("MANAGE", schedule.spec.queue)) return nothing;
    const button = (label, run) =>
      html`<button
        type="button"
        aria-label=${`${label} ${schedule.name}`}
        @click=${() => run.call(this, schedule)}
      >
        ${label}
      </button>`;
    return html`${button("Run now", this.#run)} ${button("Edit", this.#edit)}
    ${button(schedule.spec.paused ? "Resume" : "Pause", this.#pauseOrResume)}
    ${button("Delete", this.#delete)}`;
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
    cell: ({ name, spec, problem }) =>
      html`${name}${jobLink(spec)}${
        problem ? html` <span class="problem">${withCode(problem)}</span>` : nothing
      }`,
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
