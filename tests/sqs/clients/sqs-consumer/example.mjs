// Consumes the queue "orders", which must already exist.
import { SQSClient } from "@aws-sdk/client-sqs";
import { Consumer } from "sqs-consumer";

const consumer = Consumer.create({
  sqs: new SQSClient({ endpoint: "http://127.0.0.1:9324", region: "us-east-1" }),
  queueUrl: "http://127.0.0.1:9324/000000000000/orders",
  visibilityTimeout: 30,
  heartbeatInterval: 10,
  async handleMessage(message) {
    console.log(message.Body);
    return message;
  },
});
consumer.on("error", console.error).on("processing_error", console.error);
consumer.start();
