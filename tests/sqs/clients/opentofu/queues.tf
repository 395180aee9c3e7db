# Joins the documentation's example, which has the provider and the queue `orders`. The provider polls for
# a long time after each change, so there are only two steps: all queues, then all policies.

# The module terraform-aws-modules/sqs asks for the account, and turns `sqs_managed_sse_enabled` on.
data "aws_caller_identity" "current" {}

resource "aws_sqs_queue" "dead" {
  name                       = "dead"
  delay_seconds              = 5
  max_message_size           = 2048
  message_retention_seconds  = 1209600
  receive_wait_time_seconds  = 10
  sqs_managed_sse_enabled    = true
  visibility_timeout_seconds = 120
  tags                       = { team = "shop", "cost centre" = "7" }
}

resource "aws_sqs_queue" "steps" {
  name                        = "steps.fifo"
  fifo_queue                  = true
  content_based_deduplication = true
  deduplication_scope         = "messageGroup"
  fifo_throughput_limit       = "perMessageGroupId"
  sqs_managed_sse_enabled     = false
}

resource "aws_sqs_queue_redrive_policy" "orders" {
  queue_url      = aws_sqs_queue.orders.url
  redrive_policy = jsonencode({ deadLetterTargetArn = aws_sqs_queue.dead.arn, maxReceiveCount = 4 })
}

resource "aws_sqs_queue_redrive_allow_policy" "dead" {
  queue_url = aws_sqs_queue.dead.url
  redrive_allow_policy = jsonencode({
    redrivePermission = "byQueue"
    sourceQueueArns   = [aws_sqs_queue.orders.arn]
  })
}

resource "aws_sqs_queue_policy" "steps" {
  queue_url = aws_sqs_queue.steps.url
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [{
      Effect    = "Allow"
      Principal = { AWS = data.aws_caller_identity.current.arn }
      Action    = "sqs:SendMessage"
      Resource  = aws_sqs_queue.steps.arn
    }]
  })
}
