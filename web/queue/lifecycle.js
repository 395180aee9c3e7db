// The actions on a queue as a whole: create, pause, purge and delete.
//
// Invariant: an action that was asked of one queue never reaches a later queue of the same name.

import { html, nothing } from "../vendor/lit-html/lit-html.js";
import { openAction } from "../action.js";
import { call, getQueue } from "../api.js";
import { plural } from "../format.js";
import { navigate, routes } from "../navigation.js";
import { withoutWrapping } from "../notation.js";
import { depthOf } from "../queues/catalog.js";

/** @typedef {{ name: string, createdAt: string, settings: Record<string, any>, stats: Record<string, string> }} Queue */

/**
 * Reads a queue again. Throws if the queue has been deleted since, even if another queue has taken its name.
 * @param {Queue} queue
 * @param {AbortSignal} [signal]
 * @returns {Promise<Queue>}
 */
export async function reread({ name, createdAt }, signal) {
  const queue = await getQueue(name, signal);
  if (queue.createdAt === createdAt) return queue;
  throw new Error(
    `Nothing was changed: ${name} has been deleted and created again. Look at the new queue first.`,
  );
}

const NEW_QUEUE_FIELDS = html`
  <label
    >Name <input name="name" required spellcheck="false" autocapitalize="off" autocomplete="off"
  /></label>
  <label>Description <input name="description" autocomplete="off" placeholder="optional" /></label>
  <label>
    Order of delivery
    <select name="ordering">
      <option value="ORDERING_UNORDERED">any order</option>
      <option value="ORDERING_FIFO">publish order (FIFO)</option>
      <option value="ORDERING_BY_KEY">publish order within each key (BY_KEY)</option>
    </select>
  </label>
  <p class="hint">The queue's Settings tab has the other settings.</p>
`;

/** @param {() => void} changed */
export function createQueue(changed) {
  let name = "";
  openAction({
    title: "Create a queue",
    verb: "Create",
    fields: NEW_QUEUE_FIELDS,
    changed,
    done: () => navigate(routes.queue(name)),
    async submit({ send, valueOf }) {
      name = withoutWrapping(valueOf("name"));
      // CreateQueue also succeeds for an existing queue with the same settings. It reports every other problem.
      const existing = await getQueue(name).catch(() => null);
      if (existing) throw new Error(`The queue ${name} exists already.`);
      const settings = { description: valueOf("description"), ordering: valueOf("ordering") };
      await send("AdminService/CreateQueue", { name, settings });
      return `Created the queue ${name}.`;
    },
  });
}

/**
 * Resumes a queue that is shown as paused, and pauses any other.
 * @param {Queue} queue
 * @param {() => void} changed
 * @returns {import("../action.js").Action}
 */
export function pauseAction({ name, settings }, changed) {
  const paused = !settings.paused;
  return {
    key: `pause queue ${name}`,
    title: `${paused ? "Pause" : "Resume"} ${name}`,
    changed,
    async run({ send }) {
      await send("AdminService/UpdateQueue", { name, settings: { paused }, updateMask: "paused" });
      return paused ? `${name} is paused: publishing continues, delivery stops.` : `${name} delivers again.`;
    },
  };
}

/** @param {Queue} queue */
const messageCount = (queue) => depthOf(queue) + Number(queue.stats.deadLetterPending ?? 0);

/**
 * @param {Queue} queue
 * @param {() => void} changed
 */
export const purgeQueue = (queue, changed) =>
  openAction({
    title: `Delete all messages of ${queue.name}?`,
    verb: "Delete all",
    tone: "danger",
    changed,
    async prepare(signal) {
      const current = await reread(queue, signal);
      const number = messageCount(current) - Number(current.stats.leased ?? 0);
      if (!number) return { fields: html`<p>No message waits in this queue.</p>` };
      return {
        fields: html`<p>
          ${plural(number, "message")} will be deleted permanently. So will any that arrive before you
          confirm. Leased messages are kept.
        </p>`,
        async submit({ send }) {
          await reread(queue);
          const { purged = 0 } = await send("AdminService/PurgeQueue", { name: queue.name });
          return `Deleted ${plural(purged, "message")}.`;
        },
      };
    },
  });

/**
 * @param {Queue} queue
 * @param {() => void} changed
 */
export const deleteQueue = (queue, changed) =>
  openAction({
    title: `Delete the queue ${queue.name}?`,
    verb: "Delete the queue",
    tone: "danger",
    changed,
    done: () => navigate(routes.queues),
    async prepare(signal) {
      let current = await reread(queue, signal);
      const workers = Number(current.stats.consumers ?? 0);
      const request = { queue: queue.name, pageSize: 1000 };
      const { schedules = [] } = await call("AdminService/ListSchedules", request, signal);
      return {
        fields: html`<p>
          The queue, its settings, its outcomes and its ${plural(messageCount(current), "message")} will be
          deleted permanently.
          ${workers ? `${plural(workers, "connected worker")} will get an error.` : nothing}
          ${schedules.length ? `Its ${plural(schedules.length, "schedule")} will stay, and fail to publish.` : nothing}
          Dead letters that have moved to another queue stay there.
        </p>`,
        async submit({ send, ask }) {
          const counted = messageCount(current);
          current = await reread(queue);
          if (messageCount(current) > counted) {
            await ask(`The queue now has ${plural(messageCount(current), "message")}.`, "Delete them too");
            await reread(queue);
          }
          await send("AdminService/DeleteQueue", { name: queue.name });
          return `Deleted the queue ${queue.name}.`;
        },
      };
    },
  });
