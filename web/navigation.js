// Navigation: routes in the URL's fragment, and keyboard shortcuts.
//
// Routes are plain links, so the browser's history works. `?` lists the shortcuts.

import { html } from "./vendor/lit-html/lit-html.js";
import { hasDialog, openDialog } from "./ui.js";

const encode = encodeURIComponent;

export const routes = {
  queues: "#/queues",
  failures: "#/failures",
  workers: "#/workers",
  schedules: "#/schedules",
  topics: "#/topics",
  cluster: "#/cluster",
  queue: (name, section = "") => `#/queues/${encode(name)}${section && `/${section}`}`,
  job: (queue, id) => `${routes.queue(queue, "jobs")}/${encode(id)}`,
  failure: (queue, groupId, { kind, search, fairnessKey, orderingKey }) =>
    [routes.queue(queue, "failures"), ...[groupId, kind, search, fairnessKey, orderingKey].map(encode)]
      .join("/")
      .replace(/\/+$/, ""),
};

/** `{ view: "queues", queue: "shop/mails", section: "jobs", item: "receipt-1041", filter }` */
export function currentRoute() {
  const parts = location.hash.replace(/^#\//, "").split("/").map(decoded);
  const [view = "", queue = "", section = "", item = "", ...conditions] = parts;
  const [kind = "", search = "", fairnessKey = "", orderingKey = ""] = conditions;
  return { view: view || "queues", queue, section, item, filter: { kind, search, fairnessKey, orderingKey } };
}

function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

export function navigate(route) {
  location.hash = route;
}

/** Returns the current view's shortcuts: `{ p: { description: "pause or resume", run } }`. */
let viewKeys = () => ({});

const GLOBAL_KEYS = {
  "/": { description: "filter", run: () => focusFilter() },
  ArrowDown: { label: "↓ ↑", description: "next row, previous row", run: () => move(1) },
  ArrowUp: { run: () => move(-1) },
  j: { run: () => move(1) },
  k: { run: () => move(-1) },
  Enter: { description: "open the row" },
  1: { description: "queues", run: () => navigate(routes.queues) },
  2: { description: "failures", run: () => navigate(routes.failures) },
  3: { description: "workers", run: () => navigate(routes.workers) },
  4: { description: "schedules", run: () => navigate(routes.schedules) },
  5: { description: "topics", run: () => navigate(routes.topics) },
  6: { description: "cluster", run: () => navigate(routes.cluster) },
  "?": { description: "this help", run: () => showHelp() },
};

/** Starts handling shortcuts. `keys()` returns those of the current view. */
export function listenForKeys(keys) {
  viewKeys = keys;
  document.addEventListener("keydown", onKeyDown);
}

function onKeyDown(event) {
  if (event.ctrlKey || event.altKey || event.metaKey || hasDialog()) return;
  const isTyping = event.target.matches("textarea, select, input:not([type=checkbox], [type=radio])");
  if (isTyping && !(event.target.type === "search" && ["ArrowDown", "Escape"].includes(event.key))) return;
  if (event.key === "Escape" && isTyping && event.target.value) return clear(event);
  const key = viewKeys()[event.key] ?? GLOBAL_KEYS[event.key];
  if (!key?.run) return;
  event.preventDefault();
  // Holding a key moves through a list, but never repeats an action.
  if (!event.repeat || !viewKeys()[event.key]) key.run();
}

/** Not all browsers clear a search field on Escape. */
function clear(event) {
  event.preventDefault();
  event.target.value = "";
  for (const type of ["input", "change"]) event.target.dispatchEvent(new Event(type, { bubbles: true }));
}

function focusFilter() {
  const filter = document.querySelector("input[type=search]");
  filter?.focus();
  filter?.select();
}

/** Moves the focus by `by` rows, staying in the same column. */
function move(by) {
  const controls = (row) => [...row.querySelectorAll("a, button, input")];
  const rows = [...document.querySelectorAll("[data-row]")].filter((row) => controls(row).length);
  const from = rows.findIndex((row) => row.contains(document.activeElement));
  const column = from < 0 ? -1 : controls(rows[from]).indexOf(document.activeElement);
  const row =
    rows[
      from < 0
        ? Math.max(
            0,
            rows.findIndex((row) => row.matches("[aria-current]")),
          )
        : from + by
    ];
  if (!row) return;
  const all = controls(row);
  (all[column] ?? row.querySelector("[data-open]") ?? all[0])?.focus();
}

export function showHelp() {
  const rows = [...Object.entries(viewKeys()), ...Object.entries(GLOBAL_KEYS)].filter(
    ([, key]) => key.description,
  );
  const dialog = openDialog(
    () => "Keys",
    () => html`
      <table class="keys">
        <tbody>
          ${rows.map(
            ([key, { label, description }]) =>
              html`<tr>
                <th scope="row"><kbd>${label ?? key}</kbd></th>
                <td>${description}</td>
              </tr>`,
          )}
        </tbody>
      </table>
      <footer><button type="button" autofocus @click=${() => dialog.close()}>Close</button></footer>
    `,
  );
}
