// The cache of queues and their statistics behind the queue list.
//
// WatchStats reports live on the first 1,000 names only. The others are listed page by page, and the
// longer that takes, the more rarely it is repeated, because there may be 100,000.

import { call, getQueue, hasPermission, stream } from "../api.js";
import { syncClock } from "../format.js";
import { pushSample } from "../ui.js";

const PAGE_SIZE = 1000;
/** Statistics count as live for this many milliseconds. */
const LIVE_FOR = 5000;
/** The least time between two counts of a shared dead-letter queue, in milliseconds. */
const RECOUNT_AFTER = 5000;

/** A queue without a `dead_letter_queue` gets one with this suffix when it first needs it. */
export const DEAD_SUFFIX = ".dead";

/** The fields of `QueueStats` that count the messages that can still be delivered. */
export const LIVE_STATES = ["ready", "leased", "scheduled", "retrying", "blocked"];

/** The number of messages that a queue can still deliver; 0 without a queue. */
export const depthOf = (queue) =>
  LIVE_STATES.reduce((sum, state) => sum + Number(queue?.stats?.[state] ?? 0), 0);

/** The name of a queue's dead-letter queue, which need not exist. Empty if it discards its dead letters. */
export const deadLetterQueueName = ({ name, settings }) =>
  settings?.discardDeadLetters ? "" : settings?.deadLetterQueue || name + DEAD_SUFFIX;

export const deadLetterQueueOf = (queue, queues) => queues.get(deadLetterQueueName(queue));

/** For `mails.dead`, the queue `mails`, if its dead letters go there. */
export function namesakeSourceOf({ name }, queues) {
  const source = name.endsWith(DEAD_SUFFIX) && queues.get(name.slice(0, -DEAD_SUFFIX.length));
  return source && deadLetterQueueName(source) === name ? source : null;
}

export const isDeadLetterQueue = (queue, queues) => Boolean(queue.source || namesakeSourceOf(queue, queues));

/** Whether several queues send their dead letters to this one. */
export function isShared(queue, queues) {
  const namesake = namesakeSourceOf(queue, queues);
  return Boolean(queue.isShared || (queue.source && namesake && queue.source !== namesake.name));
}

export class Catalog {
  /** By name: `{ name, settings, stats, oldest, published, acked, samples, readAt, listedIn, sources }`. */
  queues = new Map();
  /** Whether there are more queues than the live report has. */
  isTruncated = false;
  /** Whether all queues have been listed. */
  isComplete = false;
  /** When the latest report arrived, by the browser's clock. */
  readAt = 0;
  #listingId = 0;

  /** Follows the live report of the queues with this prefix. */
  async watch(prefix, signal, onUpdate) {
    const request = { prefix, interval: "2s" };
    for await (const report of stream("AdminService/WatchStats", request, signal, 10_000)) {
      this.#report(report, prefix);
      onUpdate();
    }
  }

  /** Lists the queues with this prefix. */
  async list(prefix, signal, onUpdate) {
    const listingId = ++this.#listingId;
    let pageToken = "";
    do {
      const page = await call("AdminService/ListQueues", { prefix, pageToken, pageSize: PAGE_SIZE }, signal);
      for (const queue of page.queues ?? []) this.store(queue).listedIn = listingId;
      for (const { name, settings } of page.queues ?? []) {
        if (!settings.deadLetterQueue) continue;
        const target = this.#entry(settings.deadLetterQueue);
        target.isShared ||= (target.source ??= name) !== name;
      }
      pageToken = page.nextPageToken ?? "";
      onUpdate();
    } while (pageToken);
    if (!prefix) this.isComplete = true;
    for (const [name, queue] of this.queues) {
      if (name.startsWith(prefix) && queue.listedIn !== listingId) this.queues.delete(name);
    }
    onUpdate();
  }

  /** Finds out whose dead letters each shared dead-letter queue holds, if its depth has changed. */
  async countSources(signal, onUpdate) {
    for (const queue of this.queues.values()) {
      const depth = depthOf(queue);
      if (!isShared(queue, this.queues) || !depth) queue.sources = null;
      else if (depth !== queue.sources?.depth && Date.now() > (queue.sources?.keepUntil ?? 0)) {
        const from = Date.now();
        const counts = await deadLettersBySource(queue.name, signal);
        queue.sources = {
          counts,
          depth,
          keepUntil: Date.now() + Math.max(RECOUNT_AFTER, 20 * (Date.now() - from)),
        };
        onUpdate();
      }
    }
  }

  /** Stores a queue from ListQueues. */
  store({ name, settings, stats }) {
    const queue = this.#entry(name);
    queue.settings = settings;
    // The live report is newer.
    if (Date.now() - queue.readAt > LIVE_FOR) setStats(queue, stats, settings.paused);
    return queue;
  }

  /** Reloads one queue if its statistics are stale or the age of its oldest message is unknown. */
  async refresh(name, signal) {
    const queue = this.queues.get(name);
    const isKnown = queue?.oldest !== undefined || !queue?.stats.ready;
    if (
      !queue ||
      (isKnown && Date.now() - queue.readAt < LIVE_FOR) ||
      Date.now() - queue.requestedAt < LIVE_FOR
    )
      return;
    queue.requestedAt = Date.now();
    const response = await getQueue(name, signal);
    setStats(queue, response.stats, response.settings.paused);
    queue.oldest = response.stats?.oldestPublishedAt ?? null;
    queue.settings = response.settings;
  }

  #report({ sampledAt, queues = [], truncated = false }, prefix) {
    syncClock(sampledAt);
    this.readAt = Date.now();
    if (!prefix) this.isTruncated = truncated;
    for (const report of queues) {
      const queue = this.#entry(report.queue);
      setStats(queue, report.stats, report.paused);
      queue.readAt = this.readAt;
      queue.published = report.publishedPerSecond ?? 0;
      queue.acked = report.ackedPerSecond ?? 0;
      pushSample(queue.samples.published, queue.published);
      pushSample(queue.samples.acked, queue.acked);
    }
    if (truncated) return;
    for (const [name, queue] of this.queues) {
      if (name.startsWith(prefix) && queue.readAt !== this.readAt) this.queues.delete(name);
    }
  }

  #entry(name) {
    let queue = this.queues.get(name);
    if (!queue) {
      queue = {
        name,
        settings: null,
        stats: {},
        readAt: 0,
        requestedAt: 0,
        samples: { published: [], acked: [] },
      };
      this.queues.set(name, queue);
    }
    return queue;
  }
}

/** Empty if the token may not read the queue, or the queue is gone. */
async function deadLettersBySource(queue, signal) {
  const counts = new Map();
  try {
    await getQueue(queue, signal);
    if (!hasPermission("READ", queue)) return counts;
    let pageToken = "";
    do {
      const page = await call("AdminService/CountMessages", { queue, pageToken }, signal);
      for (const [source, number] of Object.entries(page.deadLettersBySource ?? {})) {
        counts.set(source, (counts.get(source) ?? 0) + Number(number));
      }
      pageToken = page.nextPageToken ?? "";
    } while (pageToken);
  } catch (error) {
    if (error.code !== "not_found") throw error;
  }
  return counts;
}

function setStats(queue, stats = {}, isPaused = false) {
  const number = (name) => Number(stats[name] ?? 0);
  const before = queue.stats.ready;
  queue.stats = {
    ready: number("ready"),
    leased: number("leased"),
    scheduled: number("scheduled"),
    retrying: number("retrying"),
    blocked: number("blocked"),
    deadLetterPending: number("deadLetterPending"),
    bytes: number("bytes"),
    consumers: number("consumers"),
    isPaused,
    pausedGroups: number("pausedGroups"),
    isCircuitOpen: ["CIRCUIT_STATE_OPEN", "CIRCUIT_STATE_HALF_OPEN"].includes(stats.circuitState),
  };
  if (stats.oldestPublishedAt) queue.oldest = stats.oldestPublishedAt;
  else if (queue.stats.ready !== before) queue.oldest = undefined;
}
