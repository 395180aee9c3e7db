// Rendering, and the components that views share: dialogs, tables and sparklines.
//
// Invariant: only `requestRender` writes to the document, from lit-html templates, so untrusted text such as
// a message body can never become markup.

import { repeat } from "./vendor/lit-html/directives/repeat.js";
import { html, nothing, render } from "./vendor/lit-html/lit-html.js";
import { oneLine } from "./format.js";

let page = () => "";
let isScheduled = false;
let callbacks = [];

/** Sets the function that returns the page's template. */
export function mount(template) {
  page = template;
  requestRender();
}

/** Schedules a render, at most one per frame. */
export function requestRender() {
  if (isScheduled) return;
  isScheduled = true;
  requestAnimationFrame(() => {
    isScheduled = false;
    const due = callbacks;
    callbacks = [];
    render(page(), document.body);
    due.forEach((callback) => callback());
  });
}

/** Renders, then runs a callback that needs the new elements, such as moving the focus. */
export function afterRender(callback) {
  callbacks.push(callback);
  requestRender();
}

let areClicksEnded = false;
let isClickStale = false;

/** Ignores the rest of a double click, which would hit whatever the first click has put under the pointer. */
export function endClicks() {
  areClicksEnded = true;
}

/** Ignores the click that is under way, if it is for a button of a list that is about to change. */
export function dropStaleClick() {
  isClickStale = true;
}

export function guardAgainstRepeats() {
  const ignore = (event) => (event.preventDefault(), event.stopPropagation());
  const onClick = (event) => {
    if (event.detail && isClickStale && event.target.closest("main button")) ignore(event);
    else if (event.detail === 1) areClicksEnded = false;
    else if (event.detail > 1 && areClicksEnded) ignore(event);
  };
  // A held Enter would press a button, and then the button of the dialog that opens.
  const onKeyDown = (event) => {
    if (event.repeat && event.key === "Enter" && !event.target.matches("textarea")) ignore(event);
  };
  addEventListener("mousedown", () => (isClickStale = false), { capture: true });
  addEventListener("click", onClick, { capture: true });
  addEventListener("keydown", onKeyDown, { capture: true });
}

let currentDialog = null;

const dialogElement = () => document.querySelector("dialog");

/**
 * Shows a modal dialog in place of any other. `title` and `content` return templates. The result's `close` closes
 * this dialog only, and its `signal` aborts when the dialog closes.
 */
export function openDialog(title, content) {
  closeAnyDialog();
  endClicks();
  const controller = new AbortController();
  const opened = (currentDialog = { title, content, controller });
  afterRender(() => {
    if (currentDialog !== opened) return;
    dialogElement().showModal();
    // Select a prefilled value, so that typing replaces it.
    if (document.activeElement.matches("input")) document.activeElement.select();
  });
  return {
    get isOpen() {
      return currentDialog === opened;
    },
    close() {
      if (currentDialog === opened) closeAnyDialog();
    },
    signal: controller.signal,
  };
}

/** For when the user leaves: by Escape, a link, Back or a logout. */
export function closeAnyDialog() {
  if (!currentDialog) return;
  const { controller } = currentDialog;
  currentDialog = null;
  dialogElement()?.close();
  endClicks();
  requestRender();
  controller.abort();
}

export const hasDialog = () => currentDialog !== null;

/** Each dialog gets new elements, so that no typed text passes from one to the next. */
export const dialog = () => html`
  <dialog aria-labelledby="dialog-title" @cancel=${(event) => (event.preventDefault(), closeAnyDialog())}>
    ${repeat(
      currentDialog ? [currentDialog] : [],
      (opened) => opened,
      ({ title, content }) =>
        html`<h2 id="dialog-title">${title()}</h2>
          ${content()}`,
    )}
  </dialog>
`;

export const errorMessage = (text) => (text ? html`<p class="error" role="alert">${text}</p>` : nothing);

/** Text that matters less than its neighbours, such as a placeholder. */
export const dimmed = (text) => html`<span class="dimmed">${text}</span>`;

export const workerName = (name) => (name ? html`<bdi>${oneLine(name)}</bdi>` : dimmed("no name"));

/**
 * A table whose rows become labelled lists on a narrow screen. A column is `{ header, class, cell(item) }`,
 * and the first names the row. Rows with buttons need a `key`, so that the focus stays with its item.
 */
export const table = (caption, columns, items, key = (_, index) => index) =>
  html`<table class="stacks">
    <caption class="visually-hidden">
      ${caption}
    </caption>
    <thead>
      <tr>
        ${columns.map((column) => html`<th scope="col" class=${column.class ?? nothing}>${column.header}</th>`)}
      </tr>
    </thead>
    <tbody>
      ${repeat(
        items,
        key,
        (item) =>
          html`<tr data-row>
            ${columns.map((column, index) => cell(column, index, item))}
          </tr>`,
      )}
    </tbody>
  </table>`;

function cell(column, index, item) {
  const [content, name] = [column.cell(item), column.class ?? nothing];
  if (index === 0) return html`<th scope="row" class=${name}>${content}</th>`;
  return html`<td class=${name} data-label=${content === nothing ? nothing : column.header}>
    <div>${content}</div>
  </td>`;
}

/** In pixels. A touch screen has higher rows. */
const rowHeight = () => Number.parseFloat(getComputedStyle(document.body).getPropertyValue("--row-height"));
/** Rows rendered above and below the viewport, so that the focus can move there. */
const OVERSCAN = 10;

const frame = () => document.querySelector(".frame");

/** The range `[from, to)` of rows to render. */
export function visibleRange(length) {
  const { scrollTop = 0, clientHeight = 1000 } = frame() ?? {};
  const tableTop = frame()?.querySelector("table")?.offsetTop ?? 0;
  const first = Math.floor(Math.max(0, scrollTop - tableTop) / rowHeight());
  const from = Math.max(0, Math.min(first, length) - OVERSCAN);
  return [from, Math.min(length, first + Math.ceil(clientHeight / rowHeight()) + OVERSCAN)];
}

/** Renders only the visible rows of a long table. `row(item, ariaRowIndex)` renders one. */
export function virtualRows(items, columns, key, row) {
  const [from, to] = visibleRange(items.length);
  const spacer = (count) =>
    html`<tr class="spacer" aria-hidden="true">
      <td colspan=${columns} .style=${`height: ${count * rowHeight()}px`}></td>
    </tr>`;
  return html`
    ${from > 0 ? spacer(from) : ""}
    ${repeat(items.slice(from, to), key, (item, index) => row(item, from + index + 2))}
    ${to < items.length ? spacer(items.length - to) : ""}
  `;
}

/** The scroll container of the page. */
export const scrollContainer = (content) =>
  html`<div class="frame" @scroll=${requestRender}>${content}</div>`;

export const scrollPosition = () => frame()?.scrollTop ?? 0;

export function scrollTo(top) {
  frame()?.scrollTo(0, top);
}

/** The number of samples in a sparkline. */
const SAMPLES_MAX = 30;

/** Appends a sample, dropping the oldest if there are too many. */
export function pushSample(samples, value) {
  samples.push(value);
  if (samples.length > SAMPLES_MAX) samples.shift();
}

/** A sparkline, scaled to `top`. It stands beside its number, so screen readers skip it. */
export function sparkline(samples, top = Math.max(...samples)) {
  if (samples.length < 2 || !samples.some((value) => value > 0)) return nothing;
  const from = SAMPLES_MAX - samples.length;
  const points = samples.map((value, index) => `${from + index},${(15 - (14 * value) / top).toFixed(1)}`);
  return html`<svg
    class="sparkline"
    viewBox="0 0 ${SAMPLES_MAX - 1} 16"
    preserveAspectRatio="none"
    aria-hidden="true"
  >
    <polyline points=${points.join(" ")}></polyline>
  </svg>`;
}

/** A text of the server, with the parts in backticks as code. It may quote a worker's error. */
export const withCode = (text) =>
  html`<bdi
    >${oneLine(text)
      .split("`")
      .map((part, index) => (index % 2 ? html`<code>${part}</code>` : part))}</bdi
  >`;

/** Renders an ExplainDelivery response. */
export function explanation(response) {
  if (!response?.explanation) return nothing;
  // Further lines are a stack trace, which the message's details show.
  return html`<p class="explanation">
    ${withCode(response.explanation.split("\n")[0])} ${withCode(response.advice ?? "")}
  </p>`;
}
