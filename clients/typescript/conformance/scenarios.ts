// The conformance scenarios. clients/conformance/scenarios.md specifies their steps and expectations.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";

import {
  Client,
  type Delivery,
  type ErrorCode,
  findProfile,
  loadProfile,
  Permanent,
  ReceiptError,
  type ReceiptFailure,
  RetryAfter,
  Snooze,
} from "../src/index.js";
import { CircuitState, Permission } from "../src/proto.js";
import { askHost, fails, responses, take, type Task, until, untilCounts, within } from "./harness.js";

const TEN_MINUTES = 600_000;
const utf8 = (text: string) => new TextEncoder().encode(text);
const numbers = (count: number) => Array.from({ length: count }, (_, i) => String(i));

async function publishConsume({ client, queue, messages }: Task): Promise<void> {
  await client.ensureQueue(queue);
  const publisher = client.publisher(queue);
  const confirmed = numbers(messages).map((body) => publisher.publish(body));
  await within(publisher.flush(), "all are confirmed");
  for (const [i, published] of confirmed.entries()) assert.equal((await published).sequence, BigInt(i + 1));
  const subscription = client.subscribe(queue, { maxInFlight: 500 });
  const acked = new Set<number>();
  const settled: Promise<void>[] = [];
  while (acked.size < messages) {
    const [delivery] = await take(subscription, 1);
    const i = Number(delivery!.text());
    const again = i % 100 === 0;
    if (again && delivery!.attempt === 1) {
      settled.push(delivery!.nack());
      continue;
    }
    assert.equal(delivery!.attempt, again ? 2 : 1, `attempt at ${i}`);
    assert(!acked.has(i), `${i} was delivered twice`);
    acked.add(i);
    settled.push(delivery!.ack());
  }
  await within(Promise.all(settled), "all settlements complete");
  await untilCounts(client, queue, 0, 0);
  await subscription.close();
  await untilCounts(client, queue, 0, 0, 0);
}

async function cancel({ client, queue }: Task): Promise<void> {
  await client.ensureQueue(queue);
  await client.publishAll(queue, numbers(10));
  const options = { maxInFlight: 10, concurrency: 10, leaseDurationMs: TEN_MINUTES };
  const cancel = new AbortController();
  let count = 0;
  for await (const delivery of client.subscribe(queue, { ...options, signal: cancel.signal })) {
    count += 1;
    if (count <= 3) await delivery.ack();
    if (count === 10) cancel.abort();
  }
  const other = await Client.connect({ ...findProfile(), transport: "http2" });
  const second = other.subscribe(queue, options);
  const rest = await take(second, 7);
  assert.deepEqual(
    rest.map(({ sequence, attempt }) => [sequence, attempt]),
    [4, 5, 6, 7, 8, 9, 10].map((n) => [BigInt(n), 1]),
  );
  await Promise.all(rest.slice(0, 6).map((delivery) => delivery.ack()));
  await other.close();
  const third = client.subscribe(queue, options);
  const [last] = await take(third, 1);
  assert.deepEqual([last!.sequence, last!.attempt], [10n, 1]);
  await last!.ack();
  await untilCounts(client, queue, 0, 0);
  await third.close();
}

async function survives({ client, queue }: Task, how: "restart" | "kill"): Promise<void> {
  await client.ensureQueue(queue);
  await client.publishAll(queue, numbers(20));
  const subscription = client.subscribe(queue, { maxInFlight: 5, leaseDurationMs: TEN_MINUTES });
  const held = await take(subscription, 5);
  await Promise.all(held.slice(0, 2).map((delivery) => delivery.ack()));
  await askHost(how);
  const acked = new Set(held.slice(0, 2).map((delivery) => delivery.sequence));
  const ack = async (delivery: Delivery) => {
    assert(!acked.has(delivery.sequence), `${delivery.sequence} was acked and redelivered`);
    const lost = await within(delivery.ack(), "the ack completes").then(
      () => undefined,
      (error: unknown) => error,
    );
    // The message may have been redelivered while the stream was down.
    if (lost === undefined) acked.add(delivery.sequence);
    else assert(lost instanceof ReceiptError, String(lost));
  };
  for (const delivery of held.slice(2)) await ack(delivery);
  while (acked.size < 20) await ack((await take(subscription, 1))[0]!);
  await until("the client publishes again", async () => {
    const error = await client.publish(queue, "again").then(
      () => undefined,
      (error: unknown) => error as { code: string },
    );
    assert(error === undefined || error.code === "UNAVAILABLE", String(error));
    return error === undefined;
  });
  const [last] = await take(subscription, 1);
  assert.equal(last!.text(), "again");
  await last!.ack();
  await untilCounts(client, queue, 0, 0);
  await subscription.close();
}

async function leaseExpiry({ client, queue }: Task): Promise<void> {
  await client.ensureQueue(queue, { leaseDurationMs: 1_000 });
  await client.publish(queue, "one");
  const started = performance.now();
  const [first] = await client.receive(queue, { waitMs: 10_000 });
  const [second] = await client.receive(queue, { waitMs: 10_000 });
  assert(performance.now() - started >= 900, "it was redelivered before its lease ended");
  assert.deepEqual([second!.sequence, second!.attempt], [first!.sequence, 2]);
  await fails(first!.nack(), "RECEIPT", "SUPERSEDED");
  await fails(first!.extend(1_000), "RECEIPT", "SUPERSEDED");
  const [late] = await client.ack(queue, [first!.receipt]);
  assert.equal(late?.reason, "SUPERSEDED");
  await second!.ack();

  await client.publish(queue, "two");
  const [third] = await client.receive(queue, { waitMs: 10_000 });
  await client.ensureQueue(queue, { paused: true });
  await untilCounts(client, queue, 1, 0);
  await third!.extend(TEN_MINUTES);
  await untilCounts(client, queue, 0, 1);
  await third!.ack();
  await untilCounts(client, queue, 0, 0);
}

async function leaseExtension({ client, queue }: Task): Promise<void> {
  await client.ensureQueue(queue, { leaseDurationMs: 20_000 });
  await client.publish(queue, "one");
  const subscription = client.subscribe(queue);
  const [held] = await take(subscription, 1);
  const next = subscription.next();
  const early = await Promise.race([next, new Promise((resolve) => setTimeout(resolve, 35_000, "held"))]);
  assert.equal(early, "held", "it was delivered again");
  await untilCounts(client, queue, 0, 1);
  await held!.ack();
  await subscription.close();
}

async function staleReceipt({ client, queue }: Task): Promise<void> {
  const other = `${queue}-2`;
  await client.ensureQueue(queue);
  await client.admin.createQueue({ name: other });
  await client.publishAll(queue, ["one", "two"]);
  const options = { leaseDurationMs: TEN_MINUTES };
  const cancel = new AbortController();
  const subscription = client.subscribe(queue, { ...options, signal: cancel.signal });
  const [first, second] = await take(subscription, 2);
  const reasons = async (failed: Promise<ReceiptFailure[]>) =>
    (await failed).map((failure) => failure.reason);
  await first!.ack();
  assert.deepEqual(await reasons(client.ack(queue, [first!.receipt])), []);
  assert.deepEqual(await reasons(client.nack(queue, [first!.receipt])), ["GONE"]);
  assert.deepEqual(await reasons(client.extend(queue, [first!.receipt])), ["GONE"]);
  assert.deepEqual(await reasons(client.ack(queue, ["not-a-receipt"])), ["INVALID"]);
  assert.deepEqual(await reasons(client.ack(other, [second!.receipt])), ["INVALID"]);
  cancel.abort();
  const again = client.subscribe(queue, options);
  const [latest] = await take(again, 1);
  await fails(second!.ack(), "RECEIPT", "SUPERSEDED");
  await fails(
    client.transact({ acks: [{ queue, receipts: [second!.receipt] }] }),
    "ABORTED",
    "STALE_RECEIPT",
  );
  await latest!.ack();
  await again.close();
}

async function handler({ client, queue }: Task): Promise<void> {
  await client.ensureQueue(queue);
  await client.publish(queue, "one");
  const stop = new AbortController();
  const times: number[] = [];
  const handle = async (delivery: Delivery) => {
    times.push(performance.now());
    assert.equal(delivery.attempt, times.length);
    if (delivery.attempt === 1) await delivery.nack({ delayMs: 1_000 });
  };
  const working = client.work(queue, handle, { signal: stop.signal });
  await until("it is redelivered", async () => times.length === 2);
  assert(times[1]! - times[0]! >= 900, "it was redelivered before its delay ended");
  await untilCounts(client, queue, 0, 0);
  stop.abort();
  await within(working, "the worker ends");
  assert.equal(times.length, 2);
}

async function noRoom({ client, queue }: Task): Promise<void> {
  const full = `${queue}-full`;
  await client.ensureQueue(queue);
  await client.ensureQueue(full, { maxMessages: 1 });
  await client.publish(full, "x");
  await client.publish(queue, "one");
  const subscription = client.subscribe(queue, { leaseDurationMs: TEN_MINUTES });
  const [delivery] = await take(subscription, 1);
  const publishing = delivery!.ackAndPublish(full, "result");
  // A failure is reported by the await below.
  publishing.catch(() => {});
  await sleep(1_000);
  const [taken] = await client.receive(full);
  await taken!.ack();
  await publishing;
  assert.deepEqual(
    (await client.receive(full, { maxMessages: 10 })).map((result) => result.text()),
    ["result"],
  );
  await untilCounts(client, queue, 0, 0);
  await subscription.close();
}

async function refusals({ client, queue }: Task): Promise<void> {
  const { admin: control } = client;
  await control.createQueue({ name: queue });
  await fails(client.publish(`${queue}-none`, "x"), "NOT_FOUND", "QUEUE_NOT_FOUND");
  await fails(client.subscribe(`${queue}-none`).next(), "NOT_FOUND", "QUEUE_NOT_FOUND");
  await fails(
    control.createQueue({ name: queue, settings: { maxAttempts: 7 } }),
    "ALREADY_EXISTS",
    "QUEUE_EXISTS",
  );
  await fails(control.createQueue({ name: "bad name" }), "INVALID_ARGUMENT", "INVALID_FIELD");
  await client.ensureQueue(`${queue}-fifo`, { ordering: "fifo" });
  await fails(
    client.publish(`${queue}-fifo`, { body: "x", priority: 5 }),
    "FAILED_PRECONDITION",
    "PRIORITY_NOT_SUPPORTED",
  );
  await fails(
    client.publish(queue, { body: "x", deduplicationId: "x" }),
    "FAILED_PRECONDITION",
    "DEDUPLICATION_DISABLED",
  );
  await client.ensureQueue(`${queue}-small`, { maxMessages: 1 });
  await fails(client.publishAll(`${queue}-small`, ["x", "y"]), "RESOURCE_EXHAUSTED", "QUEUE_FULL");
  const { token: _, ...anonymous } = findProfile();
  const as = async (token: string | undefined, code: ErrorCode, reason: string) => {
    const other = await Client.connect(token === undefined ? anonymous : { ...anonymous, token });
    await fails(other.publish(queue, "x"), code, reason);
    await other.close();
  };
  await as("wrong", "UNAUTHENTICATED", "BAD_TOKEN");
  await as(undefined, "UNAUTHENTICATED", "NO_TOKEN");
  const grants = [{ permission: Permission.CONSUME, queuePattern: queue }];
  const { secret } = await control.createToken({ name: `${queue}-token`, grants });
  await as(secret, "PERMISSION_DENIED", "PERMISSION_MISSING");
}

async function errors(): Promise<void> {
  const response = await askHost("errors");
  const cases = response["cases"] as {
    queue: string;
    code: ErrorCode;
    reason: string | null;
    retry_ms: number | null;
  }[];
  const client = (await Client.connect(loadProfile(response["profile"] as string))).withDeadline(20_000);
  const publish = async ({ queue, code, reason, retry_ms }: (typeof cases)[number]) => {
    const error = await fails(client.publish(queue, "x"), code, reason);
    assert.equal(error.retryAfterMs ?? null, retry_ms, queue);
  };
  // Concurrently, because transient errors are retried until the deadline.
  await Promise.all(cases.map(publish));
  assert.equal(new Set(cases.map(({ code }) => code)).size, 12);
  await client.close();
}

async function largeBody({ client, queue }: Task): Promise<void> {
  await client.ensureQueue(queue);
  const body = Uint8Array.from({ length: 4_096_000 }, (_, k) => (k * 31) % 251);
  await client.publish(queue, body);
  const subscription = client.subscribe(queue);
  const [delivery] = await take(subscription, 1);
  assert(Buffer.from(body).equals(delivery!.body), "the body has changed");
  await delivery!.nack();
  await subscription.close();
  const [again] = await client.receive(queue, { waitMs: 30_000 });
  assert(Buffer.from(body).equals(again!.body), "the body has changed");
  await again!.ack();
  await fails(client.publish(queue, new Uint8Array(body.length + 1)), "RESOURCE_EXHAUSTED", "LIMIT_EXCEEDED");
  await client.publish(queue, "after");
  const [after] = await client.receive(queue, { waitMs: 30_000 });
  assert.equal(after!.text(), "after");
  await after!.ack();
}

async function binaryBodies({ client, queue }: Task): Promise<void> {
  await client.ensureQueue(queue);
  const bodies = [
    new Uint8Array(),
    Uint8Array.from({ length: 256 }, (_, k) => k),
    new Uint8Array(1_000),
    Uint8Array.of(0xff, 0xfe, 0xc3, 0x28),
    Uint8Array.of(0x0d, 0x0a, 0x0d, 0x0a),
  ];
  await client.publishAll(queue, bodies);
  const subscription = client.subscribe(queue);
  const deliveries = await take(subscription, bodies.length);
  assert.deepEqual(
    deliveries.map((delivery) => [...delivery.body]),
    bodies.map((body) => [...body]),
  );
  await Promise.all(deliveries.map((delivery) => delivery.ack()));
  await subscription.close();
}

async function unicode({ client, queue }: Task): Promise<void> {
  await client.ensureQueue(queue);
  const attributes = {
    ключ: "значение",
    emoji: "🔥🍖",
    combining: "e\u0301",
    empty: "",
    rtl: "שלום",
    nul: "a\u0000b",
    "漢字 and spaces": "値\n2",
  };
  await client.publish(queue, { body: "🔥", attributes });
  const subscription = client.subscribe(queue);
  const [delivery] = await take(subscription, 1);
  assert.deepEqual([...delivery!.body], [...utf8("🔥")]);
  assert.deepEqual({ ...delivery!.attributes }, attributes);
  await delivery!.ack();
  await subscription.close();
}

async function deadline({ client, queue }: Task): Promise<void> {
  await client.ensureQueue(queue);
  await client.publish(queue, "well");
  await askHost("pause");
  const started = performance.now();
  await fails(client.withDeadline(1_000).publish(queue, "late"), "DEADLINE_EXCEEDED");
  const took = performance.now() - started;
  assert(took >= 900 && took <= 25_000, `it took ${took} ms`);
  await askHost("resume");
  await client.admin.getQueue({ name: queue });
}

async function outage({ client, queue }: Task): Promise<void> {
  await client.ensureQueue(queue);
  await askHost("stop");
  const failed: number[] = [];
  const confirmed: string[] = [];
  const publish = async (body: string, deadlineMs: number) => {
    const started = performance.now();
    await client
      .withDeadline(deadlineMs)
      .publish(queue, body)
      .then(
        () => confirmed.push(body),
        () => failed.push(performance.now() - started),
      );
  };
  const publishing: Promise<void>[] = [];
  for (const number of numbers(20)) {
    publishing.push(publish(number, 5_000));
    await sleep(100);
  }
  publishing.push(publish("last", 60_000));
  await until("5 have failed", async () => failed.length >= 5);
  await askHost("start");
  await Promise.all(publishing);
  assert(
    failed.every((took) => took >= 4_500),
    `one failed too early: ${failed}`,
  );
  assert(confirmed.includes("last"), "the last one failed");
  const bodies = (await client.receive(queue, { maxMessages: 100 })).map((delivery) => delivery.text());
  assert.deepEqual(
    confirmed.filter((body) => !bodies.includes(body)),
    [],
    "these are missing",
  );
  assert.equal(new Set(bodies).size, bodies.length, `there are duplicates: ${bodies}`);
}

async function nodeLost({ queue }: Task): Promise<void> {
  const { profile } = await askHost("cluster");
  const client = await Client.connect({ ...loadProfile(String(profile)), transport: "http2" });
  await client.ensureQueue(queue);
  const subscription = client.subscribe(queue, { leaseDurationMs: TEN_MINUTES });
  for (const body of ["before", "after"]) {
    await client.publish(queue, body);
    const [delivery] = await take(subscription, 1);
    assert.equal(delivery?.text(), body);
    await delivery?.ack();
    if (body === "before") await askHost("end-node");
  }
  await client.close();
}

async function idle({ client, queue, subscriptions: count }: Task): Promise<void> {
  await client.ensureQueue(queue);
  const subscriptions = numbers(count).map(() => client.subscribe(queue, { maxInFlight: 1 }));
  await untilCounts(client, queue, 0, 0, count);
  await client.publishAll(queue, numbers(count));
  const deliveries = (await Promise.all(subscriptions.map((subscription) => take(subscription, 1)))).flat();
  assert.equal(new Set(deliveries.map((delivery) => delivery.sequence)).size, count);
  await Promise.all(deliveries.map((delivery) => delivery.ack()));
  await untilCounts(client, queue, 0, 0);
  await Promise.all(subscriptions.map((subscription) => subscription.close()));
  await untilCounts(client, queue, 0, 0, 0);
}

/** Works until SIGTERM. Each message's body selects the handler's behaviour. */
async function work({ client, queue }: Task): Promise<void> {
  await client.work(queue, async (job) => {
    const [number = "", kind] = job.text().split(" ").reverse();
    if (kind === "fail" && job.attempt === 1) throw new Error("the first attempt fails");
    if (kind === "permanent") throw new Permanent("it will never work");
    if (kind === "crash") process.kill(process.pid, "SIGKILL");
    if (kind === "long") await sleep(3_000, undefined, { signal: job.signal });
    await job.ackAndPublish(`${queue}-results`, number);
  });
}

/** A worker whose handlers the test host steers through standard input. */
async function scripted({ client, queue, subscriptions: concurrency }: Task): Promise<void> {
  /** The handlers that wait for a line, oldest first. */
  const waiting = new Set<{ sequence: string; hear: (command: string[]) => void }>();
  const publish = ([id, bytes]: string[]) =>
    client.publish(`${queue}-out`, randomBytes(Number(bytes))).then(
      () => console.log(`published ${id}`),
      (error: unknown) => console.log(`failed ${id} ${String(error).replace(/\s+/g, " ")}`),
    );
  void (async () => {
    for await (const line of responses) {
      const [first = "", ...rest] = line.split(" ");
      if (first === "publish") void publish(rest);
      else [...waiting].find(({ sequence }) => sequence === first)?.hear(rest);
    }
    process.exit(0);
  })();
  client.waitUntilConnected(Infinity).then(
    () => console.error("ready"),
    (error: unknown) => console.error(String(error)),
  );
  if (concurrency === 0) return void (await once(process, "SIGTERM"));
  const handle = async ({ sequence, attempt, signal }: Delivery) => {
    const [verb, ...rest] = await new Promise<string[]>((resolve) => {
      let isStubborn = false;
      const end = (command: string[]) => {
        signal.removeEventListener("abort", onAbort);
        waiting.delete(handler);
        resolve(command);
      };
      const onAbort = () => {
        console.log(`cancelled ${sequence}`);
        if (!isStubborn) end(["ok"]);
      };
      const hear = (command: string[]) => {
        if (command[0] !== "stubborn") return end(command);
        isStubborn = true;
        console.log(`stubborn ${sequence}`);
      };
      const handler = { sequence: String(sequence), hear };
      signal.addEventListener("abort", onAbort);
      waiting.add(handler);
      console.log(`start ${sequence} ${attempt}`);
    });
    if (verb === "fail") throw new Error(rest.join(" "));
    if (verb === "permanent") throw new Permanent("it will never work");
    if (verb === "retry-after") throw new RetryAfter(Number(rest[0]));
    if (verb === "snooze") throw new Snooze(Number(rest[0]));
  };
  const handlers = Object.fromEntries(queue.split(",").map((name) => [name, handle]));
  const grace = process.env["BBQ_SCRIPTED_GRACE_MS"];
  await client.work(handlers, { concurrency, ...(grace ? { graceMs: Number(grace) } : {}) });
}

async function flowControl({ client, queue }: Task): Promise<void> {
  const limits = { rateLimit: { messages: 1_000, burst: 10 }, circuitBreaker: { failures: 5 } };
  await client.ensureQueue(queue, { maxInFlightPerKey: 1, ...limits });
  const { settings, stats } = (await client.admin.getQueue({ name: queue })).queue!;
  const { maxInFlightPerKey, rateLimit: rate, circuitBreaker } = settings!;
  assert.deepEqual([rate?.messages, rate?.period?.seconds, rate?.burst], [1_000, 1n, 10]);
  assert.deepEqual([maxInFlightPerKey, circuitBreaker?.failures], [1, 5]);
  assert.equal(stats?.circuitState, CircuitState.CLOSED);

  for (const body of ["a0", "a1", "a2", "a3", "a4", "b0"])
    await client.publish(queue, { body, fairnessKey: body[0]! });
  const subscription = client.subscribe(queue, { maxInFlight: 10, concurrency: 10 });
  const first = await take(subscription, 2);
  assert.deepEqual(first.map((job) => `${job.text()} ${job.fairnessKey}`).sort(), ["a0 a", "b0 b"]);
  await untilCounts(client, queue, 4, 2);
  for (const job of first) await job.ack();
  for (let left = 4; left > 0; left--) await (await take(subscription, 1))[0]!.ack();
  await subscription.close();

  const name = `${queue}-tick`;
  const schedule = await client.ensureSchedule(name, { cron: "* * * * * *", queue, message: "tick" });
  assert.equal(schedule.nextRuns.length, 3);
  const [tick] = await take(client.subscribe(queue), 1);
  assert.deepEqual([tick!.text(), tick!.attributes["bbq-schedule"]], ["tick", name]);
  const listed = (await client.listSchedules(queue)).map((each) => each.name);
  assert.deepEqual(listed, [name]);
  await client.deleteSchedule(name);
  await fails(client.getSchedule(name), "NOT_FOUND", "SCHEDULE_NOT_FOUND");
  await fails(client.ensureSchedule(name, { cron: "61 * * * *", queue }), "INVALID_ARGUMENT");
}

/** The scenarios that run until SIGTERM and write no result. */
export const WORKERS: Record<string, (task: Task) => Promise<void>> = { work, scripted };

/** The scenarios by name. */
export const SCENARIOS: Record<string, (task: Task) => Promise<void>> = {
  "publish-consume": publishConsume,
  cancel,
  restart: (task) => survives(task, "restart"),
  kill: (task) => survives(task, "kill"),
  "lease-expiry": leaseExpiry,
  "lease-extension": leaseExtension,
  "stale-receipt": staleReceipt,
  handler,
  "no-room": noRoom,
  refusals,
  errors,
  "large-body": largeBody,
  "binary-bodies": binaryBodies,
  unicode,
  deadline,
  outage,
  "node-lost": nodeLost,
  idle,
  "flow-control": flowControl,
};
