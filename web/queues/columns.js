// The columns of the list of queues: by what each sorts, and what it shows.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { age, count, rate, since } from "../figures.js";
import { line } from "../line.js";
import { place } from "../place.js";

const figure = (name) => ({
  value: (queue) => queue.stats[name] ?? 0,
  cell: (queue) => zero(queue.stats[name]),
});

/** Zeros are many, so they step back. */
const zero = (number, shown = count) => (number ? shown(number) : html`<span class="zero">0</span>`);

const speed = (name) => ({
  value: (queue) => queue[name] ?? 0,
  cell: (queue) => html`${line(queue.trails[name])} ${queue[name] === undefined ? "" : zero(queue[name], rate)}`,
  isWide: true,
});

/** Messages wait, and nobody takes them. Dead letters wait for a person, not for a consumer. */
export const isForsaken = (queue) => queue.stats.ready > 0 && queue.stats.consumers === 0 && !queue.takesDeadLetters;

export const isPaused = (queue) => Boolean(queue.settings?.paused);

/** A queue's dead letters: those in its dead-letter queue, and those that wait to get there. Those in a shared one may be of any queue, so they count there. */
export function deadLetters(queue, queues) {
  const target = queues.get(queue.settings?.deadLetterQueue);
  const stats = queue.isShared ? queue.stats : target?.isShared ? null : target?.stats;
  return queue.stats.dead + (stats ? stats.ready + stats.leased + stats.delayed + stats.blocked : 0);
}

export const columns = (queues) => ({
  name: {
    head: "queue",
    isText: true,
    value: (queue) => queue.name,
    cell: (queue) =>
      html`<a data-open href=${place.queue(queue.name)} title=${queue.settings?.description || nothing}>${queue.name}</a>${
          isPaused(queue) ? html`<span class="mark">paused</span>` : nothing
        }`,
  },
  ready: { head: "ready", ...figure("ready") },
  leased: { head: "leased", ...figure("leased") },
  delayed: { head: "delayed", ...figure("delayed") },
  blocked: { head: "blocked", ...figure("blocked") },
  dead: {
    head: "dead letters",
    value: (queue) => deadLetters(queue, queues),
    cell: (queue) => {
      const number = deadLetters(queue, queues);
      const target = queue.settings?.deadLetterQueue;
      if (!number) return zero(0);
      return target
        ? html`<a class="dead" href=${place.queue(target)} title=${`in ${target}`}>${count(number)}</a>`
        : count(number);
    },
  },
  oldest: {
    head: "oldest",
    title: "How long the oldest message has waited that was never delivered",
    value: (queue) => (queue.oldest ? since(queue.oldest) : 0),
    cell: (queue) => (queue.oldest ? age(since(queue.oldest)) : nothing),
  },
  published: { head: "published/s", ...speed("published") },
  acked: { head: "acked/s", ...speed("acked") },
  consumers: {
    head: "consumers",
    value: (queue) => queue.stats.consumers ?? 0,
    cell: (queue) =>
      isForsaken(queue)
        ? html`<span class="alarm" title="Messages wait, and no consumer is connected">0</span>`
        : zero(queue.stats.consumers),
  },
});
