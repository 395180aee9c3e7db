#!/bin/sh
# Sends and receives a message. When the job is done, pass the ReceiptHandle to `sqs delete-message`.
sqs() { aws --endpoint-url http://127.0.0.1:9324 --region us-east-1 sqs "$@"; }
url=$(sqs create-queue --queue-name orders --output text)
sqs send-message --queue-url "$url" --message-body hello
sqs receive-message --queue-url "$url" --wait-time-seconds 20 --visibility-timeout 300
