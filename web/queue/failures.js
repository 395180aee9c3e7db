// The failures tab of a queue: its waiting retries, its dead letters and the jobs that wait for another worker,
// grouped by error.
//
// ListFailures reads the messages themselves, so the tab scans rarely, a bounded part at a time, and not by
// itself while the user reads a group.
//
// Invariant: an action uses the filter of the scan that is on the screen.

import { repeat } from "../vendor/lit-html/directives/repeat.js";
import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { Poller, call, getQueue, hasPermission } from "../api.js";
import { age, count, dateTime, oneLine, plural, since, until } from "../format.js";
import { currentRoute, routes } from "../navigation.js";
import { afterRender, dimmed, errorMessage, requestRender, workerName } from "../ui.js";
import { Actions } from "./actions.js";
import { correctionButton } from "./correction.js";
import { NO_FILTER, conditionsOf, filterFields, isChange, isFiltered } from "./filter.js";
import { bodyText, earlierErrorList, jobLink, jobName, preview, reasonText } from "./message.js";

/** The least time between two scans that the user did not ask for, in milliseconds. */
export const RESCAN_INTERVAL = 30_000;
/** A scan stops after this many calls, until the user asks for more. A call that ends at GROUPS_MAX counts less. */
const PAGES_STEP = 4;
const FULL_PAGE_COST = 0.1;
/** The number of groups shown at first, and added by the "more" button. */
const ROWS_STEP = 200;
/** The server returns at most this many groups per call, and examples per group. */
const GROUPS_MAX = 100;
const EXAMPLES_MAX = 50;
/** The length of `FailedMessage.body_prefix`. */
const BODY_PREFIX_BYTES = 256;

/** The merged pages of ListFailures for one filter. */
export class Scan {
  /** Largest first: `{ id, summary, retrying, unhandled, dead, examples }`. */
  groups = [];
  deadLetterQueue = "";
  #queue;
  #pageToken = "";

  constructor(queue, filter) {
    this.#queue = queue;
    this.filter = filter;
  }

  get hasMore() {
    return this.#pageToken !== "";
  }

  /** The sums of the counts of all groups. */
  get totals() {
    const sum = (name) => this.groups.reduce((sum, group) => sum + group[name], 0);
    return { retrying: sum("retrying"), unhandled: sum("unhandled"), dead: sum("dead") };
  }

  /** Reads the next pages. */
  async advance(signal) {
    let cost = 0;
    do {
      const request = { queue: this.#queue, selector: this.filter, pageToken: this.#pageToken };
      const page = await call("AdminService/ListFailures", request, signal);
      this.#merge(page);
      cost += page.groups?.length >= GROUPS_MAX ? FULL_PAGE_COST : 1;
    } while (this.hasMore && cost < PAGES_STEP);
    return this;
  }

  #merge({ groups = [], nextPageToken = "", deadLetterQueue = "" }) {
    const byId = new Map(this.groups.map((group) => [group.id, group]));
    for (const { id, summary = "", retrying = 0, unhandled = 0, dead = 0, examples = [] } of groups) {
      const before = byId.get(id) ?? { retrying: 0, unhandled: 0, dead: 0, examples: [] };
      byId.set(id, {
        id,
        summary,
        retrying: before.retrying + Number(retrying) - Number(unhandled),
        unhandled: before.unhandled + Number(unhandled),
        dead: before.dead + Number(dead),
        examples: [...before.examples, ...examples]
          .sort((one, other) => failedAt(other) - failedAt(one))
          .slice(0, this.filter.groupId ? EXAMPLES_MAX : Math.max(before.examples.length, examples.length)),
      });
    }
    this.groups = [...byId.values()].sort((one, other) => sizeOf(other) - sizeOf(one));
    this.deadLetterQueue = deadLetterQueue;
    this.#pageToken = nextPageToken;
  }
}

export const sizeOf = ({ retrying, unhandled, dead }) => retrying + unhandled + dead;

const isUnhandled = ({ dead, failure }) => !dead && Boolean(failure?.unhandled);

export const failedAt = ({ failure }) => Date.parse(failure?.failedAt) || 0;

export class Failures {
  #queue;
  #changed;
  #filter = NO_FILTER;
  #scan = null;
  #scannedAt = 0;
  #scanTime = 0;
  /** Whether the user asked for a scan that has not finished. */
  #isRequested = true;
  #isLoadingMore = false;
  #rowsMax = ROWS_STEP;
  /** The id of the group that a link has named, until the page has scrolled to it. */
  #linked = "";
  /** The open group: its `id`, the key of the open `message`, and `examples` once more have been loaded. */
  #open = null;
  #error = "";
  #poller = null;

  /** `changed` is called after an action has changed messages. */
  constructor(queue, changed) {
    this.#queue = queue;
    this.#changed = () => (this.refresh(), changed());
  }

  get #mayChange() {
    return hasPermission("MANAGE", this.#queue);
  }

  /** The dead letters that the token may see, but not change. Those of a named dead-letter queue need their own grant. */
  #lockedIn({ dead }) {
    const { deadLetterQueue } = this.#scan;
    return deadLetterQueue && !hasPermission("MANAGE", deadLetterQueue) ? dead : 0;
  }

  #mayChangeSome(counts) {
    return this.#mayChange && sizeOf(counts) > this.#lockedIn(counts);
  }

  open() {
    if (!hasPermission("READ", this.#queue)) return;
    this.#isRequested = true;
    const { item, filter } = currentRoute();
    if (item) [this.#open, this.#filter, this.#linked] = [{ id: item }, filter, item];
    const onError = (error) => {
      [this.#error, this.#scan, this.#isRequested] = [error.message, null, false];
      requestRender();
    };
    this.#poller = new Poller(
      (signal) => this.#read(signal),
      () => Math.max(RESCAN_INTERVAL, 50 * this.#scanTime),
      onError,
    );
  }

  close() {
    this.#poller?.stop();
    this.#poller = null;
  }

  refresh() {
    this.#isRequested = true;
    this.#poller?.refresh();
    requestRender();
  }

  keys() {
    if (!this.#mayChange) return {};
    const key = (description, run) => ({
      description,
      run: () => this.#focusedGroup && this.#mayChangeSome(this.#focusedGroup) && run(this.#focusedGroup),
    });
    return {
      r: key("retry the group", (group) => this.#retry(group)),
      Delete: key("delete the group", (group) => this.#delete(group)),
    };
  }

  get #focusedGroup() {
    const id = document.activeElement.closest("[data-group]")?.dataset.group;
    return this.#scan?.groups.find((group) => group.id === id);
  }

  async #read(signal) {
    const isDue = Date.now() - this.#scannedAt >= RESCAN_INTERVAL && !this.#open && !this.#scan?.hasMore;
    if (!this.#isRequested && !isDue) return;
    const from = performance.now();
    const scan = await new Scan(this.#queue, this.#filter).advance(signal);
    if (scan.deadLetterQueue) await getQueue(scan.deadLetterQueue, signal);
    this.#scan = scan;
    this.#scanTime = performance.now() - from;
    this.#scannedAt = Date.now();
    [this.#error, this.#isRequested] = ["", false];
    const group = this.#scan.groups.find(({ id }) => id === this.#open?.id);
    this.#open = group ? { message: keyOf(group.examples[0]), ...this.#open, examples: null } : null;
    if (this.#linked) this.#revealLinked(group);
    requestRender();
  }

  #revealLinked(group) {
    this.#linked = "";
    if (!group) {
      this.#error = "No message has the error of this link any more.";
      return;
    }
    this.#rowsMax = Math.max(this.#rowsMax, this.#scan.groups.indexOf(group) + 1);
    afterRender(() => {
      const element = document.querySelector(`[data-group="${group.id}"]`);
      element?.querySelector("[data-open]").focus({ preventScroll: true });
      element?.scrollIntoView({ block: "start" });
    });
  }

  #filterBy(change) {
    if (!isChange(this.#filter, change)) return;
    [this.#filter, this.#scan] = [{ ...this.#filter, ...change }, null];
    this.refresh();
  }

  /** Runs one further scan at a time. */
  async #loadMore(load) {
    if (this.#isLoadingMore) return;
    this.#isLoadingMore = true;
    requestRender();
    await load().catch((error) => (this.#error = error.message));
    this.#isLoadingMore = false;
    requestRender();
  }

  async #loadExamples(open) {
    const scan = await new Scan(this.#queue, { ...this.#scan.filter, groupId: open.id }).advance();
    open.examples = scan.groups[0]?.examples ?? [];
  }

  #toggle({ id, examples }) {
    this.#open = this.#open?.id === id ? null : { id, message: keyOf(examples[0]), examples: null };
    requestRender();
  }

  /** What an action on a group, or else on everything listed, affects: the selection, and the same in words. */
  #target(group) {
    const { filter, deadLetterQueue, totals } = this.#scan;
    const conditions = conditionsOf(filter);
    if (group) conditions.unshift(`with the error “${summaryOf(group)}”`);
    const isLocked = this.#lockedIn(group ?? totals) > 0;
    return {
      selection: { filter: { ...filter, groupId: group?.id, failed: true } },
      text: html`All failed messages of ${this.#queue} <bdi>${conditions.join(", and ")}</bdi>`,
      exception: isLocked
        ? `The dead letters stay, because this token may not manage ${deadLetterQueue}.`
        : nothing,
    };
  }

  #retry(group) {
    const { selection, text, exception } = this.#target(group);
    const counts = group ?? this.#scan.totals;
    // The title has no number, because more messages may have failed since the scan.
    const title = "Retry the failed messages?";
    const question = html`${text} become ready now. At the last scan: ${describe(counts)}. ${exception}`;
    return new Actions(this.#queue, this.#changed).ask("retry", selection, title, question);
  }

  #delete(group) {
    const { selection, text, exception } = this.#target(group);
    const numberOf = ({ total, dead }) => total - (exception === nothing ? 0 : dead);
    return new Actions(this.#queue, this.#changed).askToDelete(selection, {
      title: (counts) => `Delete ${counts ? plural(numberOf(counts), "failed message") : "failed messages"}?`,
      text: () => html`${text} will be deleted permanently. ${exception}`,
    });
  }

  template() {
    if (!hasPermission("READ", this.#queue)) {
      return html`<p class="empty">
        Only a token with the read or manage permission on a queue can see its failures.
      </p>`;
    }
    return html`
      <div class="bar">
        ${filterFields(this.#filter, (change) => this.#filterBy(change))}
        ${this.#scan && this.#mayChangeSome(this.#scan.totals) ? this.#buttons() : nothing}
        <span class="gap"></span>
        <span class="hint">
          ${this.#isRequested ? "Scanning…" : this.#scan ? `Scanned ${age(Date.now() - this.#scannedAt)} ago` : nothing}
        </span>
        <button type="button" @click=${() => this.refresh()}>Reload</button>
      </div>
      ${errorMessage(this.#error)}
      ${this.#scan ? this.#groups() : this.#error ? nothing : html`<p class="empty">Loading…</p>`}
    `;
  }

  /** The server deletes only by a filter, so there is no "Delete all". */
  #buttons() {
    return isFiltered(this.#scan.filter)
      ? html`<button type="button" @click=${() => this.#retry()}>Retry all that match</button>
          <button type="button" @click=${() => this.#delete()}>Delete all that match</button>`
      : html`<button type="button" @click=${() => this.#retry()}>Retry all</button>`;
  }

  #groups() {
    const scan = this.#scan;
    const { groups, filter, deadLetterQueue, totals } = scan;
    const link = html` in <a href=${routes.queue(deadLetterQueue)}>${deadLetterQueue}</a>`;
    const none = isFiltered(filter)
      ? "No failed message matches."
      : "No message has failed in this queue and waits for a retry or as a dead letter.";
    return html`
      ${
        groups.length
          ? html`<p class="hint">
                ${plural(groups.length, "error")}:
                ${describe(totals)}${totals.dead && deadLetterQueue ? link : nothing}.
              </p>
              <ul class="failures" aria-label="Errors">
                ${repeat(
                  groups.slice(0, this.#rowsMax),
                  ({ id }) => id,
                  (group) => this.#group(group, sizeOf(totals)),
                )}
              </ul>`
          : html`<p class="empty">${scan.hasMore ? "Nothing found so far." : none}</p>`
      }
      ${groups.length > this.#rowsMax ? this.#moreButton("Show rarer errors", async () => (this.#rowsMax += ROWS_STEP)) : nothing}
      ${scan.hasMore ? this.#moreButton("This is only a part of the messages. Scan further", () => scan.advance()) : nothing}
    `;
  }

  #moreButton(label, load) {
    return html`<button type="button" class="more" @click=${() => this.#loadMore(load)}>
      ${this.#isLoadingMore ? "Scanning…" : label}
    </button>`;
  }

  #group(group, total) {
    const { id, retrying, unhandled, dead, examples } = group;
    const isOpen = this.#open?.id === id;
    const latest = examples[0]?.failure?.failedAt;
    return html`<li data-group=${id}>
      <div class="group" data-row>
        <button
          type="button"
          class="disclosure"
          data-open
          aria-expanded=${isOpen}
          @click=${() => this.#toggle(group)}
        >
          <bdi>${summaryOf(group)}</bdi>
        </button>
        <span class="tasks">${tasksOf(group, this.#scan.filter)}</span>
        <span class="share" aria-hidden="true"
          ><span .style=${`width: ${(100 * sizeOf(group)) / total}%`}></span
        ></span>
        <span class="counts">
          ${unhandled ? html`<span class="warning">${unhandledText(unhandled)}</span>` : nothing}
          ${retrying || !unhandled ? html`<span class=${retrying ? "warning" : "dimmed"}>${count(retrying)} retrying</span>` : nothing}
          <span class=${dead ? "alarm" : "dimmed"}>${count(dead)} dead</span>
          ${dimmed(latest ? `${age(since(latest))} ago` : "")}
        </span>
        ${this.#mayChangeSome(group) ? this.#groupButtons(group) : nothing}
      </div>
      ${isOpen ? this.#examples(group, this.#open) : nothing}
    </li>`;
  }

  #groupButtons(group) {
    return html`<span class="actions">
      <button type="button" @click=${() => this.#retry(group)}>Retry</button>
      <button type="button" @click=${() => this.#delete(group)}>Delete</button>
    </span>`;
  }

  #examples(group, open) {
    const examples = open.examples ?? group.examples;
    const rest = sizeOf(group) - examples.length;
    const more = open.examples
      ? html`<p class="hint">These ${count(examples.length)} failed last. A search finds the others.</p>`
      : this.#moreButton("More messages", () => this.#loadExamples(open));
    return html`<ul class="examples" aria-label="Messages">
        ${repeat(examples, keyOf, (example) => this.#example(example, open))}
      </ul>
      ${rest > 0 ? more : nothing}`;
  }

  #example(example, open) {
    const { sequence, failure = {}, bodyPrefix } = example;
    const isOpen = open.message === keyOf(example);
    const toggle = () => ((open.message = isOpen ? null : keyOf(example)), requestRender());
    return html`<li>
      <div class="example" data-row>
        <button type="button" class="disclosure" data-open aria-expanded=${isOpen} @click=${toggle}>
          Message ${sequence}
        </button>
        ${example.kind || example.id ? html`<span class="key id">${jobName(example)}</span>` : nothing}
        <span>${stateOf(example)}</span>
        <span class="text"><bdi>${preview(bodyPrefix)}</bdi></span>
      </div>
      ${isOpen ? this.#details(example, failure) : nothing}
    </li>`;
  }

  #details(example, { error, consumerName, peer, failedAt }) {
    const { queue, bodyPrefix = "" } = example;
    return html`<div class="failure-details">
      <pre class="trace" tabindex="0" aria-label="Error">${error || "no reason given"}</pre>
      ${earlierErrorList(example, 2)}
      <dl>
        ${
          example.kind || example.id
            ? html`<dt>job</dt>
                <dd>${jobLink(this.#queue, example)}</dd>`
            : nothing
        }
        ${
          consumerName || peer
            ? html`<dt>worker</dt>
                <dd>${workerName(consumerName)} ${dimmed(peer)}</dd>`
            : nothing
        }
        ${
          failedAt
            ? html`<dt>${isUnhandled(example) ? "put back" : "failed"}</dt>
                <dd>${dateTime(failedAt)}, ${age(since(failedAt))} ago</dd>`
            : nothing
        }
        <dt>queue</dt>
        <dd><a href=${routes.queue(queue)}>${queue}</a></dd>
        <dt>body</dt>
        <dd>
          <code><bdi>${preview(bodyPrefix, Infinity) || dimmed("empty")}</bdi></code
          >${isCut(example) ? "…" : nothing}
        </dd>
      </dl>
      ${this.#mayChange && hasPermission("MANAGE", queue) ? this.#exampleButtons(example) : nothing}
    </div>`;
  }

  #exampleButtons(example) {
    const { queue, sequence, id, dead, retryAt, bodyPrefix } = example;
    const text = isCut(example) ? null : bodyText(bodyPrefix);
    const actions = new Actions(queue, this.#changed);
    const one = { sequences: [sequence] };
    const retry = dead ? "retry" : retryAt && "promote";
    return html`<div class="actions">
      ${retry ? actions.button("Retry this message", retry, one) : nothing}
      ${dead ? correctionButton({ source: this.#queue, queue, sequence, id, text }, this.#changed) : nothing}
      ${actions.button("Delete this message", "delete", one)}
    </div>`;
  }
}

/** The kinds in a group. The server names only those of its examples, so a larger group may have others. */
export function tasksOf(group, filter) {
  const kinds = [...new Set(group.examples.map(({ kind }) => kind).filter(Boolean))].sort();
  if (!kinds.length) return nothing;
  const isComplete = filter.kind || group.examples.length === sizeOf(group);
  const names = kinds.map(
    (kind, index) => html`${index ? ", " : ""}<bdi class="kind">${oneLine(kind)}</bdi>`,
  );
  return html`${isComplete ? nothing : dimmed("latest: ")}${names}`;
}

const isCut = ({ bodyPrefix = "" }) => atob(bodyPrefix).length >= BODY_PREFIX_BYTES;

const keyOf = (example) => `${example?.queue} ${example?.sequence}`;

export const summaryOf = ({ summary }) => oneLine(reasonText(summary)) || "no reason given";

/** `2 waiting retries and 1 dead letter` */
function describe({ retrying, unhandled, dead }) {
  const retries = `${count(retrying)} waiting ${retrying === 1 ? "retry" : "retries"}`;
  return [retrying && retries, unhandled && unhandledText(unhandled), dead && plural(dead, "dead letter")]
    .filter(Boolean)
    .join(" and ");
}

export const unhandledText = (number) => `${plural(number, "job")} waiting for another worker`;

function stateOf(example) {
  if (isUnhandled(example)) return "waits for another worker";
  const { dead, retryAt, attempts = 0 } = example;
  const retry = retryAt && until(retryAt) ? `retry in ${age(until(retryAt))}` : "retry due";
  return `${dead ? "dead" : retry}, after ${plural(attempts, "attempt")}`;
}
