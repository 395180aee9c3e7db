// The topics view: all topics and their bindings, with a filter, and a test of where a message would go.

import { html, nothing } from "./vendor/lit-html/lit-html.js";
import { Poller, call, readsAny } from "./api.js";
import { plural } from "./format.js";
import { routes } from "./navigation.js";
import { parseAttributes } from "./notation.js";
import { attributesField } from "./queue/fields.js";
import {
  dimmed,
  errorMessage,
  explanation,
  openDialog,
  requestRender,
  scrollContainer,
  scrollTo,
  virtualRows,
} from "./ui.js";

const PAGE_SIZE = 1000;

export class TopicsView {
  title = "Topics";
  readAt = 0;
  #bindings = [];
  #text = "";
  #error = "";
  #poller = null;
  #loadTime = 0;

  open() {
    const onError = (error) => ((this.#error = error.message), requestRender());
    this.#poller = new Poller(
      (signal) => this.#read(signal),
      () => Math.max(5000, 20 * this.#loadTime),
      onError,
    );
  }

  close() {
    this.#poller.stop();
  }

  keys() {
    return { Escape: { description: "show all topics again", run: () => this.#filter("") } };
  }

  async #read(signal) {
    const from = performance.now();
    let [pageToken, topics] = ["", []];
    do {
      const page = await call("AdminService/ListTopics", { pageToken, pageSize: PAGE_SIZE }, signal);
      topics = topics.concat(page.topics ?? []);
      pageToken = page.nextPageToken ?? "";
    } while (pageToken);
    // One row per binding, and one for a topic without bindings.
    this.#bindings = topics.flatMap(({ name, bindings = [{}] }) =>
      bindings.map((binding, number) => ({ topic: name, number, ...binding })),
    );
    this.#loadTime = performance.now() - from;
    this.readAt = Date.now();
    this.#error = "";
    requestRender();
  }

  #filter(text) {
    this.#text = text;
    scrollTo(0);
    requestRender();
  }

  template() {
    const text = this.#text.trim().toLowerCase();
    const shown = this.#bindings.filter(({ topic, queue = "" }) =>
      `${topic} ${queue}`.toLowerCase().includes(text),
    );
    return html`
      <header class="bar">
        <h1>Topics</h1>
        <input
          type="search"
          aria-label="Filter by topic or queue"
          placeholder="Filter by topic or queue"
          spellcheck="false"
          .value=${this.#text}
          @input=${(event) => this.#filter(event.target.value)}
        />
        <span class="gap"></span>
        ${
          readsAny() && shown.length
            ? html`<button type="button" @click=${() => testRouting(shown[0].topic)}>
                Test a routing key
              </button>`
            : nothing
        }
      </header>
      ${errorMessage(this.#error)}
      ${scrollContainer(html`
        <table class="topics" aria-rowcount=${shown.length + 1}>
          <caption class="visually-hidden">
            ${plural(shown.length, "binding")}
          </caption>
          <thead>
            <tr>
              <th scope="col">topic</th>
              <th scope="col">queue</th>
              <th scope="col">pattern</th>
              <th scope="col">attributes</th>
            </tr>
          </thead>
          <tbody>
            ${virtualRows(shown, 4, ({ topic, number }) => `${topic} ${number}`, row)}
          </tbody>
        </table>
        ${shown.length ? nothing : this.#emptyState()}
      `)}
    `;
  }

  #emptyState() {
    if (!this.readAt) return html`<p class="empty">Loading…</p>`;
    if (this.#text) return html`<p class="empty">No topic matches. Escape shows all.</p>`;
    return html`<p class="empty">There are no topics. <code>bbq topic create orders</code> creates one.</p>`;
  }
}

/** Opens a form that asks the server which queues would get a message. Nothing is published. */
function testRouting(topic) {
  let [response, error] = [null, ""];

  async function submit(event) {
    event.preventDefault();
    const { attributes, ...request } = Object.fromEntries(new FormData(event.target));
    try {
      request.attributes = parseAttributes(attributes);
      [response, error] = [await call("AdminService/ExplainDelivery", request), ""];
    } catch (failure) {
      [response, error] = [null, failure.message];
    }
    requestRender();
  }

  const dialog = openDialog(
    () => "Where would a message go?",
    () => html`
      <form @submit=${submit}>
        <label>Topic <input name="topic" value=${topic} required spellcheck="false" /></label>
        <label>Routing key <input name="routingKey" spellcheck="false" autofocus /></label>
        ${attributesField()}
        <div aria-live="polite">${explanation(response)}</div>
        ${errorMessage(error)}
        <footer>
          <button type="button" @click=${() => dialog.close()}>Close</button>
          <button type="submit" class="primary">Test</button>
        </footer>
      </form>
    `,
  );
}

const queueLink = (queue) => html`<a data-open href=${routes.queue(queue)}>${queue}</a>`;

const row = ({ topic, number, queue, pattern, attributes = {} }, index) =>
  html`<tr data-row aria-rowindex=${index}>
    <th scope="row">${number ? dimmed(topic) : topic}</th>
    <td>${queue ? queueLink(queue) : dimmed("no queue gets its messages")}</td>
    <td>${queue ? pattern || dimmed("all") : nothing}</td>
    <td class="text">
      ${Object.entries(attributes).map(([name, value]) => html`<bdi>${name}=${value}</bdi> `)}
    </td>
  </tr>`;
