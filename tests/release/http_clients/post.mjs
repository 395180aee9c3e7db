// The same as post.py, with fetch. NODE_EXTRA_CA_CERTS names the CA.
import { createInterface } from "node:readline";

const headers = { authorization: `Bearer ${process.env.TOKEN}`, "content-type": "application/json" };
for await (const line of createInterface({ input: process.stdin })) {
  const [, method, body] = line.match(/^(\w+) (.*)/);
  const response = await fetch(`${process.env.URL}/bbq.v1.QueueService/${method}`, {
    method: "POST",
    headers,
    body,
  });
  console.log(response.status, JSON.stringify(await response.json()));
}
