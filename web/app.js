// The entry point: shows the login, or the view that the URL names.
//
// A view has a `title`, a `readAt` time, and the methods `open`, `close`, `keys` and `template`.

import { html, nothing } from "./vendor/lit-html/lit-html.js";
import {
  ConnectionError,
  call,
  connection,
  isStale,
  logIn,
  logInFromUrl,
  logOut,
  retryNow,
  session,
  waitForRetry,
} from "./api.js";
import { ClusterView } from "./cluster.js";
import { FailuresView } from "./failures.js";
import { age, oneLine } from "./format.js";
import { currentRoute, listenForKeys, routes, showHelp } from "./navigation.js";
import { withoutWrapping } from "./notation.js";
import { clearNotices, notices } from "./notices.js";
import { JobView } from "./queue/job.js";
import { QueueView } from "./queue/view.js";
import { QueuesView } from "./queues/view.js";
import { SchedulesView } from "./schedules/view.js";
import { TopicsView } from "./topics.js";
import {
  afterRender,
  closeAnyDialog,
  dialog,
  errorMessage,
  guardAgainstRepeats,
  mount,
  requestRender,
} from "./ui.js";
import { WorkersView } from "./workers.js";

const createViews = () => ({
  queues: new QueuesView(),
  failures: new FailuresView(),
  workers: new WorkersView(),
  schedules: new SchedulesView(),
  topics: new TopicsView(),
  cluster: new ClusterView(),
});

let views = {};
let current = null;
/** The `session.signal` of the login whose data the views hold. */
let shownLogin = null;

function forgetEarlierLogin() {
  if (shownLogin === session.signal) return;
  shownLogin = session.signal;
  current?.close();
  [views, current] = [createViews(), null];
  closeAnyDialog();
  clearNotices();
  document.title = "BBQ";
  afterRender(focusView);
}

/** The view for a route: the current one if it fits, so that it keeps its state. */
function viewFor({ view, queue, section, item }) {
  if (!queue || view !== "queues") return views[view] ?? views.queues;
  if (section === "jobs" && item) {
    const isSame = current instanceof JobView && current.name === queue && current.id === item;
    return isSame ? current : new JobView(queue, item);
  }
  return current instanceof QueueView && current.name === queue ? current : new QueueView(queue);
}

/** Opens and closes views when the URL or the session changes. */
function syncView() {
  forgetEarlierLogin();
  const route = currentRoute();
  const next = session.server ? viewFor(route) : null;
  if (next !== current) {
    const before = current;
    before?.close();
    current = next;
    current?.open(before);
    // Otherwise the focus is lost with the old view and screen readers stay silent. Two renders, because a
    // list restores its scroll position in the first.
    afterRender(() => afterRender(focusView));
  }
  if (current instanceof QueueView) current.show(route);
}

function page() {
  syncView();
  if (!current) return login();
  document.title = `${current.title} – BBQ`;
  const active = Object.values(views).includes(current) ? current : views.queues;
  return html`
    <a class="skip" href="#main" @click=${skip}>Skip to the content</a>
    <nav aria-label="Main">
      <strong>BBQ</strong>
      <div class="views">
        ${Object.entries(views).map(([name, view]) => tab(view.title, routes[name], view === active))}
      </div>
      <span class="gap"></span>
      ${staleness()}
      <span class="token-name">${session.server.tokenName}</span>
      <button type="button" class="medium" @click=${showHelp}>Keys <kbd>?</kbd></button>
      <button type="button" @click=${() => logOut()}>Log out</button>
    </nav>
    <main id="main" tabindex="-1">${current.template()}</main>
    <aside class="notices" aria-label="Notices">${disconnected()} ${notices()}</aside>
    ${dialog()}
  `;
}

const tab = (name, href, isCurrent) =>
  html`<a href=${href} aria-current=${isCurrent ? "page" : nothing}>${name}</a>`;

const focusView = () =>
  (current ? (current.focused?.() ?? main()) : document.getElementById("token"))?.focus();

const main = () => document.getElementById("main");

function skip(event) {
  event.preventDefault();
  main().focus();
}

function staleness() {
  if (!isStale(current.readAt)) return nothing;
  return html`<span class="stale">data ${age(Date.now() - current.readAt)} old</span>`;
}

/** Screen readers announce the reason once, but not the countdown. */
function disconnected() {
  const { lostSince, reason, retryAt } = connection;
  const wait = Math.ceil((retryAt - Date.now()) / 1000);
  return html`<div class=${lostSince ? "notice failure" : ""}>
    <p role="alert">${lostSince ? `No connection: ${reason}.` : nothing}</p>
    ${
      lostSince
        ? html`<p>${wait > 0 ? `Trying again in ${wait} s.` : "Trying again."}</p>
            <button type="button" @click=${retryNow}>Try now</button>`
        : nothing
    }
  </div>`;
}

let isLoading = false;
/** Why the server can't say yet what the token allows, for example because the cluster has no leader. */
let loadError = "";

/** Asks the server what the token allows. No view opens until that is known. */
async function loadSession() {
  if (isLoading) return;
  isLoading = true;
  while (session.token && !session.server) {
    const { signal } = session;
    try {
      const server = await call("AdminService/GetServer", {}, signal);
      if (!signal.aborted) session.server = server;
    } catch (error) {
      // A token that the server rejects has ended its login.
      if (signal.aborted) continue;
      loadError = error instanceof ConnectionError ? `No connection: ${error.message}` : error.message;
      requestRender();
      await waitForRetry();
    }
  }
  [isLoading, loadError] = [false, ""];
  requestRender();
}

function submitLogin(event) {
  event.preventDefault();
  const token = withoutWrapping(new FormData(event.target).get("token")).replace(/^Bearer\s+/i, "");
  const [stray] = /[^!-~]/u.exec(token) ?? [];
  if (stray) {
    const code = stray.codePointAt(0).toString(16).toUpperCase().padStart(4, "0");
    logOut(`A token has no character such as “${oneLine(stray)}” (U+${code}). Copy only the token itself.`);
  } else if (token) {
    logIn(token);
    loadSession();
  }
}

const login = () => html`
  <main class="login">
    <h1>BBQ</h1>
    ${errorMessage(session.loginError)}
    ${
      session.token || session.isRedeeming
        ? html`<p role="status">${loadError ? `${loadError}. Trying again.` : "Connecting…"}</p>
            ${loadError ? html`<button type="button" @click=${() => logOut()}>Log out</button>` : nothing}`
        : html`<form @submit=${submitLogin}>
            <label for="token">Token</label>
            <input
              id="token"
              name="token"
              type="password"
              autocomplete="off"
              spellcheck="false"
              required
              autofocus
            />
            <button type="submit" class="primary">Log in</button>
            <p class="hint">
              <code>bbq web</code> opens this page and logs you in. The initial token is in
              <code>bbq-data/client.toml</code>. This tab forgets it when you close it.
            </p>
          </form>`
    }
  </main>
`;

logInFromUrl().then(loadSession);
guardAgainstRepeats();
listenForKeys(() => current?.keys() ?? {});
addEventListener("hashchange", () => {
  logInFromUrl().then(loadSession);
  closeAnyDialog();
});
// Keep the displayed ages current.
setInterval(() => document.hidden || requestRender(), 1000);
mount(page);
