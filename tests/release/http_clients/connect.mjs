// The same as connect.go, with connect-es. The argument is the HTTP version. NODE_EXTRA_CA_CERTS names the CA.
import { createClient } from "@connectrpc/connect";
import { createConnectTransport } from "@connectrpc/connect-node";
import { QueueService } from "./gen/bbq/v1/queue_service_pb.js";

const queues = createClient(
  QueueService,
  createConnectTransport({ baseUrl: process.env.URL, httpVersion: process.argv[2] }),
);
const options = { headers: { authorization: `Bearer ${process.env.TOKEN}` } };
const queue = process.env.QUEUE;

function publish(text) {
  return queues.publish(
    { target: { case: "queue", value: queue }, messages: [{ body: Buffer.from(text) }] },
    options,
  );
}

async function handle({ deliveries }, ackFields) {
  for (const { message, receipt } of deliveries) {
    console.log(Buffer.from(message.body).toString());
    await queues.ack({ queue, receipts: [receipt], ...ackFields }, options);
  }
}

await publish("received");
await handle(await queues.receive({ queue, wait: { seconds: 20n } }, options));
await publish("streamed");
for await (const response of queues.subscribe({ queue }, options)) {
  await handle(response, { leave: true });
}
