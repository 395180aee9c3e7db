// Runs one scenario of clients/conformance/scenarios.md and reports the result to the test host.

import { parseArgs } from "node:util";

import { Client, findProfile } from "../src/index.js";
import { APPLICATION_SCENARIOS } from "./application.js";
import { writeLine } from "./harness.js";
import { PUBLISHER_SCENARIOS } from "./publishers.js";
import { SCENARIOS, WORKERS } from "./scenarios.js";

const option = { type: "string" as const, default: "" };
const { values } = parseArgs({
  options: { scenario: option, transport: option, queue: option, messages: option, subscriptions: option },
});
try {
  if (!["h2", "auto"].includes(values.transport))
    throw new Error(`this client does not speak ${values.transport}`);
  const scenario = { ...WORKERS, ...SCENARIOS, ...PUBLISHER_SCENARIOS, ...APPLICATION_SCENARIOS }[
    values.scenario
  ];
  if (scenario === undefined) throw new Error(`there is no scenario ${values.scenario}`);
  const transport = values.transport === "h2" ? { transport: "http2" as const } : {};
  const client = Client.connectLazily({ ...findProfile(), ...transport });
  const { queue, messages, subscriptions } = values;
  const task = { client, queue, messages: Number(messages), subscriptions: Number(subscriptions) };
  await scenario(task).finally(() => client.close());
  if (!(values.scenario in WORKERS)) writeLine({ result: "passed" });
  process.stdin.destroy();
} catch (error) {
  console.error(error);
  if (!(values.scenario in WORKERS)) writeLine({ result: "failed", why: String(error).split("\n")[0] });
  process.exitCode = 1;
  process.stdin.destroy();
}
