# A worker on generated gRPC code alone, which runs one job at a time.
# docs/guides/other-languages.md shows how to run it.
require "bbq/v1/queue_service_services_pb"
include Bbq::V1

tls = GRPC::Core::ChannelCredentials.new(File.read("bbq-data/ca.pem"))
metadata = { "authorization" => "Bearer #{ENV.fetch("TOKEN")}" }
# Notice a dead server within 14 s, while a cluster still keeps this worker's leases.
channel_args = { "grpc.keepalive_time_ms" => 3000, "grpc.keepalive_timeout_ms" => 11000,
                 "grpc.http2.ping_timeout_ms" => 11000, "grpc.http2.max_pings_without_data" => 0,
                 "grpc.min_reconnect_backoff_ms" => 2000, # how long a connection attempt may take
                 "grpc.max_reconnect_backoff_ms" => 5000 }
queues = QueueService::Stub.new("localhost:6789", tls, channel_args:)
$stdout.sync = true

def with_retries(tries = 15)
  yield Time.now + 5 # the deadline of this try
rescue GRPC::BadStatus
  raise if (tries -= 1).zero?
  sleep 1
  retry
end

leave, stream, idle_since = false, nil, nil
%w[TERM INT].each { |signal| trap(signal) { leave = true; idle_since &&= Time.now } }
Thread.new do # An idle worker has no Ack to leave with. It waits a second, as a job may be on its way.
  sleep 0.1 until leave && idle_since&.<(Time.now - 1)
  stream.cancel
end
until leave
  begin
    stream = queues.subscribe(SubscribeRequest.new(queue: "jobs"), metadata:, return_op: true)
    idle_since = Time.now
    stream.execute.each do |response|
      response.deliveries.each do |delivery|
        idle_since, receipts = nil, [delivery.receipt]
        puts delivery.message.body # your job
      rescue => error
        reason = error.message.dump[0, 1000]
        with_retries { |deadline| queues.nack(NackRequest.new(queue: "jobs", receipts:, reason:, leave:), metadata:, deadline:) }
      else
        with_retries { |deadline| queues.ack(AckRequest.new(queue: "jobs", receipts:, leave:), metadata:, deadline:) }
      end
      idle_since ||= Time.now
    end
  rescue GRPC::BadStatus, GRPC::Core::CallError => error
    warn error.message
    stream.cancel # An open stream would keep its message.
    sleep 1 unless leave
  end
end
