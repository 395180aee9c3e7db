// Sends, receives and deletes a message with version 2 of the AWS SDK for JavaScript.
import AWS from "aws-sdk";

const sqs = new AWS.SQS({ endpoint: "http://127.0.0.1:9324", region: "us-east-1" });
const { QueueUrl } = await sqs.createQueue({ QueueName: "orders" }).promise();
await sqs.sendMessage({ QueueUrl, MessageBody: "hello" }).promise();
const { Messages = [] } = await sqs
  .receiveMessage({ QueueUrl, WaitTimeSeconds: 20, VisibilityTimeout: 300 })
  .promise();
for (const { Body, ReceiptHandle } of Messages) {
  console.log(Body);
  await sqs.deleteMessage({ QueueUrl, ReceiptHandle }).promise();
}
