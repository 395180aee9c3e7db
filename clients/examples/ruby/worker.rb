# A complete worker on generated gRPC code alone. docs/other-languages.md shows how to use it.
require "securerandom"
require "google/protobuf/well_known_types"
require "bbq/v1/queue_service_services_pb"

class Worker
  include Bbq::V1

  # Raise it to choose fields of the Nack: `Nack.new("busy", snooze: true, delay: { seconds: 5 })`.
  class Nack < StandardError
    attr_reader :fields
    def initialize(reason, **fields) = (super(reason); @fields = fields)
  end

  def initialize(address, ca, token, queue, concurrency)
    args = { "grpc.keepalive_time_ms" => 10_000, "grpc.max_receive_message_length" => -1,
             "grpc.initial_reconnect_backoff_ms" => 200, "grpc.max_reconnect_backoff_ms" => 1000 }
    @stub = QueueService::Stub.new(address, GRPC::Core::ChannelCredentials.new(ca), channel_args: args)
    @metadata, @queue, @concurrency = { "authorization" => "Bearer #{token}" }, queue, concurrency
    @session, @jobs, @closing = SecureRandom.hex(16), {}, false
  end

  # Calls the block for each message, each on its own thread, until SIGTERM or SIGINT.
  def run(&handler)
    signals = Thread::Queue.new
    %w[TERM INT].each { |name| trap(name) { signals << name } }
    reader = Thread.new { read(handler) }.tap { _1.abort_on_exception = true }
    signals.pop
    @closing = true
    @stream&.cancel # The reader subscribes again, and asks for no new messages.
    sleep 0.05 until @jobs.empty?
    reader.kill.join
    subscribe(deadline: Time.now + 2).execute.to_a # Closing without receipts ends the session.
  end

  private

  def subscribe(**options)
    request = SubscribeRequest.new(queue: @queue, session: @session, receipts: @jobs.keys, closing: @closing,
                                   max_in_flight: @concurrency, concurrency: @concurrency)
    @stub.subscribe(request, metadata: @metadata, return_op: true, **options)
  end

  def read(handler)
    (@stream = subscribe).execute.each do |response|
      response.lost.each { |lost| cancel(@jobs[lost.receipt]) }
      response.deliveries.each { |delivery| start(delivery, handler) if held?(delivery) } unless @closing
    end
  rescue GRPC::Unavailable, GRPC::Cancelled, GRPC::Internal, GRPC::Unknown
    sleep 0.2
    retry
  end

  # A delivery that is late by our wall clock, as after a freeze, may be somebody else's by now. Extend tells.
  def held?(delivery)
    delivery.receipt.empty? || delivery.lease_expires_at.to_f - Time.now.to_f >= delivery.lease_remaining.to_f / 2 ||
      call(now + delivery.lease_duration.to_f, delivery, :extend, ExtendRequest, { lease_duration: delivery.lease_duration })
  end

  def start(delivery, handler)
    job = @jobs[delivery.receipt] = Thread.new do
      handler.call(delivery)
      [:ack, AckRequest, {}]
    rescue StandardError => error
      warn "#{@queue}: message #{delivery.sequence} failed at attempt #{delivery.attempt}: #{error.message}"
      [:nack, NackRequest, { reason: error.message.scrub, **(error.is_a?(Nack) ? error.fields : {}) }]
    end
    Thread.new { supervise(job, delivery).then { @jobs.delete(delivery.receipt) } }
  end

  # Extends the lease until the job ends, then settles it. Kills the job once the lease may be somebody else's.
  def supervise(job, delivery)
    lease = delivery.lease_duration.to_f
    ends_at = now + delivery.lease_remaining.to_f
    until job.join([lease / 3, ends_at - now].min)
      sent_at = now
      break cancel(job) unless call(ends_at, delivery, :extend, ExtendRequest, { lease_duration: delivery.lease_duration })
      ends_at = sent_at + lease
    end
    settled = !job[:cancelled] && job.value && call(now + lease, delivery, *job.value)
    warn "#{@queue}: the lease of message #{delivery.sequence} was lost; a job that resists the kill keeps running" unless settled
  end

  # An `ensure` can turn the kill into a normal return, which must not ack unfinished work.
  def cancel(job) = job&.alive? && job.tap { _1[:cancelled] = true }.kill

  # Retries a call until `ends_at`. Returns whether the server accepted the receipt.
  def call(ends_at, delivery, name, type, fields)
    request = type.new(queue: @queue, receipts: [delivery.receipt], **fields)
    @stub.public_send(name, request, metadata: @metadata, deadline: Time.now + (ends_at - now)).failures.empty?
  rescue GRPC::BadStatus
    sleep 0.2
    now < ends_at ? retry : false
  end

  def now = Process.clock_gettime(Process::CLOCK_MONOTONIC)
end
