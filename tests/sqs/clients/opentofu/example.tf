# Set the sts endpoint too, or the provider asks Amazon for the account.
#
# The module terraform-aws-modules/sqs turns encryption on. Either set sqs.encrypted_disk on the server, or give
# the module sqs_managed_sse_enabled = false and dlq_sqs_managed_sse_enabled = false.
provider "aws" {
  region                  = "us-east-1"
  skip_metadata_api_check = true
  endpoints {
    sqs = "http://127.0.0.1:9324"
    sts = "http://127.0.0.1:9324"
  }
}

resource "aws_sqs_queue" "orders" {
  name = "orders"
}
