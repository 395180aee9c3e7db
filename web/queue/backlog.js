// The backlog tab of a queue: its holds, and the kinds and keys with the most waiting messages.
//
// ListBacklogs reads up to 16,000 messages, so the tab counts rarely. ListHolds reads none, and is polled.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { call, hasPermission } from "../api.js";
import { age, count, oneLine, since } from "../format.js";
import { Listing } from "../listing.js";
import { dimmed, table } from "../ui.js";
import { HoldDialogs, groupName, groupText, groupType, holdState } from "./hold.js";
import { jobLink } from "./message.js";

/** @import { Group, Hold } from "./hold.js" */
/** @typedef {"ready" | "retrying" | "scheduled" | "leased"} State */
/** @typedef {Group & Partial<Record<State | "oldestPublishedAt" | "oldestSequence" | "oldestId", string>>} Backlog */

/** The least time between two counts that the user did not ask for, in milliseconds. */
const RECOUNT_INTERVAL = 60_000;
/** The most kinds, and the most keys, to list. */
const GROUPS_MAX = 20;

/** @type {State[]} */
const STATES = ["ready", "retrying", "scheduled", "leased"];

export class Backlogs {
  #queue;
  #holds;
  #backlogs;
  #dialogs;
  #isEstimated = false;

  /**
   * @param {string} queue
   * @param {() => void} changed Called after an action may have changed a hold.
   */
  constructor(queue, changed) {
    this.#queue = queue;
    this.#holds = new Listing({ load: (/** @type {AbortSignal} */ signal) => this.#loadHolds(signal) });
    this.#backlogs = new Listing({
      load: (/** @type {AbortSignal} */ signal) => this.#loadBacklogs(signal),
      interval: RECOUNT_INTERVAL,
    });
    this.#dialogs = new HoldDialogs(queue, () => (this.#holds.refresh(), changed()));
  }

  open() {
    if (!hasPermission("READ", this.#queue)) return;
    this.#holds.open();
    this.#backlogs.open();
  }

  close() {
    this.#holds.close();
    this.#backlogs.close();
  }

  keys() {
    return {};
  }

  /** @param {AbortSignal} signal */
  async #loadHolds(signal) {
    const { holds = [] } = await call("AdminService/ListHolds", { queue: this.#queue }, signal);
    return holds;
  }

  /** @param {AbortSignal} signal */
  async #loadBacklogs(signal) {
    const request = { queue: this.#queue, maxGroups: GROUPS_MAX };
    const {
      kinds = [],
      keys = [],
      estimated = false,
    } = await call("AdminService/ListBacklogs", request, signal);
    this.#isEstimated = estimated;
    return [...kinds, ...keys];
  }

  /**
   * @param {unknown} _stats
   * @param {{ ordering: string }} settings
   */
  template(_stats, { ordering }) {
    if (!hasPermission("READ", this.#queue)) {
      return html`<p class="empty">
        Only a token with the read or manage permission on a queue can see its backlog.
      </p>`;
    }
    const isOrdered = ordering !== "ORDERING_UNORDERED";
    const mayHold = !isOrdered && hasPermission("MANAGE", this.#queue);
    const actions = mayHold ? [{ header: "actions", class: "buttons", cell: this.#buttons.bind(this) }] : [];
    const { readAt } = this.#backlogs;
    return html`
      ${isOrdered ? nothing : this.#holdsSection(actions)}
      <div class="bar">
        <h2>Largest backlogs</h2>
        <span class="gap"></span>
        <span class="hint">${readAt ? `Counted ${age(Date.now() - readAt)} ago` : nothing}</span>
        <button type="button" @click=${() => this.#backlogs.refresh()}>Reload</button>
      </div>
      ${this.#isEstimated ? ESTIMATE_HINT : nothing}
      <div class="compact">
        ${this.#backlogs.template(
          (/** @type {Backlog[]} */ backlogs) =>
            table("Backlogs", [...this.#backlogColumns(), ...actions], backlogs, keyOf),
          "No message has a kind or a key.",
        )}
      </div>
    `;
  }

  /** @param {object[]} actions The column of buttons, if the user may change holds. */
  #holdsSection(actions) {
    const buttons = html`
      <button type="button" @click=${() => this.#dialogs.pause()}>Pause a kind or key</button>
      <button type="button" @click=${() => this.#dialogs.throttle()}>Throttle a kind or key</button>
    `;
    return html`
      <div class="bar">
        <h2>Paused and throttled</h2>
        <span class="gap"></span>
        ${actions.length ? buttons : nothing}
      </div>
      <div class="compact">
        ${this.#holds.template(
          (/** @type {Hold[]} */ holds) => table("Holds", [...HOLD_COLUMNS, ...actions], holds, keyOf),
          "No kind or key is paused or has its own rate.",
        )}
      </div>
    `;
  }

  #backlogColumns() {
    const prefix = this.#isEstimated ? "~" : "";
    return [
      {
        header: "kind or key",
        class: "wraps",
        cell: (/** @type {Backlog} */ backlog) => html`${nameCell(backlog)} ${badges(this.#holdOf(backlog))}`,
      },
      ...STATES.map((state) => ({
        header: state,
        class: "numeric",
        cell: (/** @type {Backlog} */ backlog) =>
          backlog[state] ? prefix + count(backlog[state]) : dimmed(`${prefix}0`),
      })),
      { header: "oldest", class: "wraps own-line", cell: this.#oldest.bind(this) },
    ];
  }

  /** @param {Backlog} backlog */
  #oldest({ oldestPublishedAt, oldestSequence, oldestId }) {
    if (!oldestPublishedAt) return nothing;
    const job = oldestId ? jobLink(this.#queue, { id: oldestId }) : `message ${oldestSequence}`;
    return html`${age(since(oldestPublishedAt))}, ${job}`;
  }

  /**
   * The hold of a kind or key. Without one, the result has neither a pause nor a rate.
   * @param {Group} group
   * @returns {Hold}
   */
  #holdOf(group) {
    return this.#holds.items.find((hold) => keyOf(hold) === keyOf(group)) ?? group;
  }

  /** @param {Group} group */
  #buttons(group) {
    if (group.orderingKey) return nothing;
    const hold = this.#holdOf(group);
    const dialogs = this.#dialogs;
    /** @type {(label: string, run: () => void) => unknown} */
    const button = (label, run) =>
      html`<button type="button" aria-label=${`${label} ${groupText(hold)}`} @click=${run}>${label}</button>`;
    return html`
      ${hold.pausedAt ? button("Resume", () => dialogs.resume(hold)) : button("Pause", () => dialogs.pause(hold))}
      ${button("Throttle", () => dialogs.throttle(hold))}
      ${hold.rateLimit ? button("Stop throttling", () => dialogs.unthrottle(hold)) : nothing}
    `;
  }
}

const ESTIMATE_HINT = html`<p class="hint">
  ~ marks an estimate from samples. A small kind or key may be missing, and there may be older jobs.
</p>`;

/** @param {Group} group */
const keyOf = (group) => `${groupType(group)} ${groupName(group)}`;

/** @param {Group} group */
const nameCell = (group) =>
  html`${dimmed(groupType(group))} <bdi class="kind">${oneLine(groupName(group))}</bdi>`;

/** @param {Hold} hold */
const badges = ({ pausedAt, rateLimit }) => [
  pausedAt ? html`<span class="badge">paused</span>` : nothing,
  rateLimit ? html`<span class="badge neutral">throttled</span>` : nothing,
];

const HOLD_COLUMNS = [
  { header: "kind or key", class: "wraps", cell: nameCell },
  { header: "state", class: "wraps unlabelled own-line", cell: holdState },
  {
    header: "held back",
    class: "numeric",
    cell: (/** @type {Hold} */ { waiting }) => (waiting ? `at least ${count(waiting)}` : nothing),
  },
];
