// The chart of the last hour: published, acked and failed messages per second, beside the depth.
//
// The server keeps the history, so the chart is complete when the page opens. The plots are SVG that
// stretches to any width; their labels are HTML, so that they keep their size.

import { html, nothing, svg } from "./vendor/lit-html/lit-html.js";
import { Poller, call } from "./api.js";
import { compact, count, duration, milliseconds, rate, timeOfDay } from "./format.js";
import { requestRender } from "./ui.js";

const RATES = ["published", "acked", "failed"];
/** The time axis grows with the history in steps of this many intervals, which is 5 minutes. */
const AXIS_STEP = 30;
/** The height of a plot in its own coordinates. Its width is the number of intervals. */
const HEIGHT = 100;

export class Chart {
  #queue;
  /** The intervals, oldest first: `{ startedAt, published, acked, failed, depth }`. */
  #intervals = [];
  #intervalSeconds = 10;
  #isIncomplete = false;
  /** The `startedAt` of the interval under the cursor, if there is one. */
  #cursor = null;
  #plots = { rates: plot(RATES, [[], [], []], 0), depth: plot(["depth"], [[]], 0) };
  #error = "";
  #poller = null;

  /** Without a queue, it shows the sum of all that the token may access. */
  constructor(queue = "") {
    this.#queue = queue;
  }

  open() {
    const onError = (error) => ((this.#error = error.message), requestRender());
    this.#poller = new Poller(
      (signal) => this.#read(signal),
      () => 5000,
      onError,
    );
  }

  close() {
    this.#poller.stop();
  }

  async #read(signal) {
    const history = await call("AdminService/GetStatsHistory", { queue: this.#queue }, signal);
    this.#intervals = (history.intervals ?? []).map((interval) => ({
      startedAt: interval.startedAt,
      ...Object.fromEntries([...RATES, "depth"].map((name) => [name, Number(interval[name] ?? 0)])),
    }));
    this.#intervalSeconds = milliseconds(history.interval) / 1000;
    this.#isIncomplete = Boolean(history.incomplete);
    // The last interval is still in progress, so its rates would look like a drop.
    const rates = (name) => this.#intervals.slice(0, -1).map((one) => one[name] / this.#intervalSeconds);
    const from = this.#slots - this.#intervals.length;
    this.#plots = {
      rates: plot(RATES, RATES.map(rates), from),
      depth: plot(["depth"], [this.#intervals.map(({ depth }) => depth)], from),
    };
    this.#error = "";
    requestRender();
  }

  /** The number of intervals that the time axis has room for. */
  get #slots() {
    return Math.max(1, Math.ceil(this.#intervals.length / AXIS_STEP)) * AXIS_STEP;
  }

  get #cursorIndex() {
    return this.#intervals.findIndex(({ startedAt }) => startedAt === this.#cursor);
  }

  #moveCursor(index) {
    this.#cursor = this.#intervals[Math.max(0, Math.min(index, this.#intervals.length - 1))]?.startedAt;
    requestRender();
  }

  #hideCursor() {
    this.#cursor = null;
    requestRender();
  }

  #onPointer(event) {
    const { left, width } = event.currentTarget.getBoundingClientRect();
    const slot = Math.round(((event.clientX - left) / width) * (this.#slots - 1));
    this.#moveCursor(slot - (this.#slots - this.#intervals.length));
  }

  #onKey(event) {
    const { length } = this.#intervals;
    const from = this.#cursorIndex < 0 ? length : this.#cursorIndex;
    const to = {
      ArrowLeft: from - 1,
      ArrowRight: from + 1,
      PageDown: from - AXIS_STEP,
      PageUp: from + AXIS_STEP,
      Home: 0,
      End: length,
    }[event.key];
    if (to === undefined || event.altKey || event.metaKey) return;
    event.preventDefault();
    this.#moveCursor(to);
  }

  /** The values in the legend: those under the cursor, or else the totals and the current depth. */
  #legend() {
    const pointed = this.#intervals[this.#cursorIndex];
    const last = this.#intervals.at(-1);
    const value = (name) => {
      if (!last) return "–";
      if (name === "depth") return count((pointed ?? last).depth);
      if (!pointed) return count(this.#intervals.reduce((sum, interval) => sum + interval[name], 0));
      return pointed === last
        ? `${count(last[name])} so far`
        : `${rate(pointed[name] / this.#intervalSeconds)}/s`;
    };
    return Object.fromEntries([...RATES, "depth"].map((name) => [name, value(name)]));
  }

  template() {
    if (this.#error) return html`<p class="hint">There is no chart: ${this.#error}</p>`;
    const legend = this.#legend();
    return html`<section class="chart" aria-label="The last hour">
      ${this.#figure("Messages per second", this.#plots.rates, "/s", legend)}
      ${this.#figure("Depth", this.#plots.depth, "", legend)}
      ${
        this.#isIncomplete
          ? html`<p class="hint">
              Some activity is missing: more queues were active than the server keeps a history for.
            </p>`
          : nothing
      }
    </section>`;
  }

  #figure(title, { top, lines }, unit, legend) {
    const [index, slots, { length }] = [this.#cursorIndex, this.#slots, this.#intervals];
    const span = duration(slots * this.#intervalSeconds * 1000);
    const time = index < 0 ? "" : timeOfDay(this.#cursor);
    const values = lines.map(({ name }) => `${name} ${legend[name]}`).join(", ");
    const x = slots - length + index;
    return html`<figure>
      <figcaption>
        ${lines.map(({ name }) => html`<span class="series ${name}">${name} <b>${legend[name]}</b></span> `)}
      </figcaption>
      <div class="y-axis" aria-hidden="true"><span>${compact(top)}${unit}</span><span>0</span></div>
      <div
        class="plot"
        role="slider"
        tabindex="0"
        aria-label=${title}
        aria-valuemin="0"
        aria-valuemax=${Math.max(0, length - 1)}
        aria-valuenow=${index < 0 ? Math.max(0, length - 1) : index}
        aria-valuetext=${`${time || `the last ${span}`}: ${values}`}
        @pointerdown=${(event) => this.#onPointer(event)}
        @pointermove=${(event) => this.#onPointer(event)}
        @pointerleave=${(event) => event.pointerType === "mouse" && this.#hideCursor()}
        @keydown=${(event) => this.#onKey(event)}
        @blur=${() => this.#hideCursor()}
      >
        <svg viewBox="0 0 ${slots - 1} ${HEIGHT}" preserveAspectRatio="none" aria-hidden="true">
          <path
            class="grid"
            d="M0,0 H${slots - 1} M0,${HEIGHT / 2} H${slots - 1} M0,${HEIGHT} H${slots - 1}"
          ></path>
          ${lines.map(
            ({ name, line, area }) =>
              svg`<g class=${name}><path class="area" d=${area}></path><path class="line" d=${line}></path></g>`,
          )}
          ${index < 0 ? nothing : svg`<path class="cursor" d="M${x},0 V${HEIGHT}"></path>`}
        </svg>
      </div>
      <div class="x-axis" aria-hidden="true"><span>${span} ago</span><b>${time}</b><span>now</span></div>
    </figure>`;
  }
}

/** The SVG paths of some series on a shared scale, beginning at x = `from`. A series of zeros has none. */
function plot(names, series, from) {
  const top = roundUp(Math.max(1, ...series.flat()));
  const lines = series.map((values, index) => {
    if (!values.some(Boolean)) return { name: names[index], line: "", area: "" };
    const points = values.map((value, x) => `${from + x},${(HEIGHT * (1 - value / top)).toFixed(1)}`);
    // The first point is repeated, so that a single one is drawn too.
    const line = `M${points[0]} L${points.join(" ")}`;
    return { name: names[index], line, area: `${line} V${HEIGHT} H${from} Z` };
  });
  return { top, lines };
}

/** The next round number, for the top of an axis. */
function roundUp(value) {
  const magnitude = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 3, 4, 6, 8, 10].map((digit) => digit * magnitude).find((round) => round >= value);
}
