// The Node.js program of the benchmark. driver/programs.py describes its arguments and commands.

import { randomBytes } from "node:crypto";
import { writeFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

const ID_DIGITS = 8;
const PADDING = 192;
const BATCH = 1000;
const POOL_LENGTH = 1 << 22;
const pool = randomBytes(POOL_LENGTH).toString("base64");

const [name, settings, , address] = process.argv.slice(2);
const { connect } = await import(`./${name}.js`);
const system = await connect(address, settings);
/** For each queue that this process works on: when each job started and ended. */
const timesByQueue = new Map();

const origin = performance.timeOrigin;
const now = () => (origin + performance.now()) / 1000;

function body(id) {
  const offset = (id * PADDING) % POOL_LENGTH;
  return String(id).padStart(ID_DIGITS, "0") + pool.slice(offset, offset + PADDING);
}

const commands = {
  async publish({ queue, tasks, warm_up_s, measured_s }) {
    const producer = await system.open(queue);
    const from = now() + warm_up_s;
    const until = from + measured_s;
    let jobs = 0;
    let measured = 0;
    async function task() {
      for (;;) {
        await producer.publish(body(jobs++));
        const at = now();
        if (at >= until) return;
        if (at >= from) measured++;
      }
    }
    await Promise.all(Array.from({ length: tasks }, task));
    return { jobs, measured };
  },

  async fill({ queue, first, end }) {
    const producer = await system.open(queue);
    for (let from = first; from < end; from += BATCH) {
      await producer.fill(
        Array.from({ length: Math.min(BATCH, end - from) }, (_, index) => body(from + index)),
      );
    }
    return { at: now() };
  },

  async count({ queue }) {
    const producer = await system.open(queue);
    return { jobs: await producer.count() };
  },

  work({ queue, concurrency, jobs, durations_ms }) {
    const times = new Float64Array(2 * jobs);
    timesByQueue.set(queue, times);
    const empty = async (text) => {
      times[2 * Number(text.slice(0, ID_DIGITS))] = now();
    };
    const sleeping = async (text) => {
      const id = Number(text.slice(0, ID_DIGITS));
      times[2 * id] = now();
      await sleep(durations_ms[id]);
      times[2 * id + 1] = now();
    };
    const at = now();
    system.work(queue, concurrency, durations_ms ? sleeping : empty);
    return { at };
  },

  async echo({ queue, concurrency }) {
    await system.echo(queue, concurrency);
    return {};
  },

  async round_trips({ queue, tasks, warm_up_s, measured_s }) {
    const call = await system.caller(queue);
    const from = now() + warm_up_s;
    const latencies_ms = [];
    let jobs = 0;
    async function task() {
      for (let began = now(); began < from + measured_s; began = now()) {
        const text = body(jobs++);
        if ((await call(`job-${tasks}-${jobs}`, text)) !== text)
          throw new Error("a job has another's result");
        if (began >= from) latencies_ms.push(1000 * (now() - began));
      }
    }
    await Promise.all(Array.from({ length: tasks }, task));
    return { latencies_ms };
  },

  report({ queue, path }) {
    writeFileSync(path, timesByQueue.get(queue));
    return {};
  },
};

console.log("{}");
for await (const line of createInterface({ input: process.stdin })) {
  const request = JSON.parse(line);
  console.log(JSON.stringify(await commands[request.command](request)));
}
process.exit();
