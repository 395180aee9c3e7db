// A hold is the pause or the rate of one kind or one fairness key. This file describes holds in words, and has
// the dialogs that change them.
//
// Invariant: a request carries either the pause or the rate, so it never undoes a change to the other.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { openAction } from "../action.js";
import { dateTime, oneLine } from "../format.js";
import { parseDuration } from "../notation.js";
import { rateLimit } from "./settings.js";

/** @typedef {{ kind?: string, fairnessKey?: string, orderingKey?: string }} Group One of the fields is set. */
/** @typedef {Group & { pausedAt?: string, pausedUntil?: string, rateLimit?: object, waiting?: string }} Hold */

/** @param {Group} group */
export const groupName = ({ kind, fairnessKey, orderingKey }) => kind ?? fairnessKey ?? orderingKey ?? "";

/** @param {Group} group */
export const groupType = ({ kind, fairnessKey }) =>
  kind ? "kind" : fairnessKey ? "fairness key" : "ordering key";

/**
 * For example, `kind “mail”`.
 * @param {Group} group
 */
export const groupText = (group) => `${groupType(group)} “${oneLine(groupName(group))}”`;

/**
 * For example, `paused until resumed, and throttled to 5 per s`.
 * @param {Hold} hold
 */
export function holdState(hold) {
  const clauses = [];
  if (hold.pausedAt)
    clauses.push(`paused until ${hold.pausedUntil ? dateTime(hold.pausedUntil) : "resumed"}`);
  if (hold.rateLimit) clauses.push(`throttled to ${rateLimit.display(hold.rateLimit)}`);
  return clauses.join(", and ") || "neither paused nor throttled";
}

const GROUP_FIELDS = html`<div class="pair">
  <label>
    Select by
    <select name="field">
      <option value="kind">kind</option>
      <option value="fairnessKey">fairness key</option>
    </select>
  </label>
  <label>Name <input name="group" required autofocus spellcheck="false" autocapitalize="off" /></label>
</div>`;

/** The dialogs for the holds of one queue. Without a `hold`, a dialog asks for the kind or key. */
export class HoldDialogs {
  #queue;
  #changed;

  /**
   * @param {string} queue
   * @param {() => void} changed Called after each attempt to change a hold.
   */
  constructor(queue, changed) {
    this.#queue = queue;
    this.#changed = changed;
  }

  /** @param {Hold} [hold] */
  pause(hold) {
    const fields = html`
      <p class="about">The messages wait and use no attempts, while all others are delivered.</p>
      <label>Duration <input name="duration" spellcheck="false" autocomplete="off" /></label>
      <p class="hint">Such as 30s, 5m or 1h 30m. Empty: until resumed.</p>
    `;
    return this.#open("Pause", hold, fields, (valueOf) => ({
      paused: true,
      pauseDuration: parseDuration(valueOf("duration").trim()),
    }));
  }

  /** @param {Hold} hold */
  resume(hold) {
    const fields = html`<p>The waiting messages are delivered again.</p>`;
    return this.#open("Resume", hold, fields, () => ({ paused: false }));
  }

  /** @param {Hold} [hold] */
  throttle(hold) {
    const [rate, burst] = rateLimit.toInput(hold?.rateLimit);
    const fields = html`
      <p class="about">The rate applies across all workers. For a key, it replaces rate_limit_per_key.</p>
      <label
        >Rate
        <input name="rate" value=${rate} required pattern=".*\\S.*" spellcheck="false" autocomplete="off"
      /></label>
      <label>Burst <input name="burst" value=${burst} spellcheck="false" autocomplete="off" /></label>
      <p class="hint">A rate such as 5/s, 100/m or 10/15m. The burst is how many may go at once; empty: 1.</p>
    `;
    return this.#open("Throttle", hold, fields, (valueOf) => ({
      rateLimit: rateLimit.parse(valueOf("rate").trim(), valueOf("burst").trim()),
    }));
  }

  /** @param {Hold} hold */
  unthrottle(hold) {
    const fields = html`<p>
      The rate of ${rateLimit.display(hold.rateLimit)} is removed. The queue's own limits still apply.
    </p>`;
    return this.#open("Stop throttling", hold, fields, () => ({ removeRateLimit: true }));
  }

  /**
   * @param {string} verb
   * @param {Hold | undefined} hold
   * @param {unknown} fields
   * @param {(valueOf: (name: string) => string) => object} changeOf Returns the fields of an UpdateHoldRequest.
   */
  #open(verb, hold, fields, changeOf) {
    const queue = this.#queue;
    return openAction({
      title: `${verb} ${hold ? `the ${groupText(hold)}` : "a kind or key"} in ${queue}`,
      fields: html`${hold ? nothing : GROUP_FIELDS} ${fields}`,
      verb,
      changed: this.#changed,
      async submit({ send, valueOf }) {
        const group = hold
          ? { kind: hold.kind, fairnessKey: hold.fairnessKey }
          : { [valueOf("field")]: valueOf("group").trim() };
        const response = await send("AdminService/UpdateHold", { queue, ...group, ...changeOf(valueOf) });
        const tense = response.changed ? "is now" : "was already";
        return `The ${groupText(response.hold)} in ${queue} ${tense} ${holdState(response.hold)}.`;
      },
    });
  }
}
