module bbq.internal/benches/sqs

go 1.26.0
