# A complete worker on generated gRPC code alone. docs/guides/other-languages.md shows how to use it.
#
# One loop owns all state. The stream, the handlers, the signals and a timer only put events into its inbox.
# A handler keeps its slot until it returns, and its result is kept until the server has answered.
require "securerandom"
require "google/protobuf/well_known_types"
require "google/rpc/error_details_pb"
require "bbq/v1/queue_service_services_pb"

class Worker
  include Bbq::V1

  # Raise it to choose fields of the Nack: `Nack.new("busy", action: :NACK_ACTION_SNOOZE, delay: { seconds: 5 })`.
  class Nack < StandardError
    attr_reader :fields

    def initialize(reason, **fields)
      super(reason)
      @fields = fields
    end
  end

  # Raised in a handler whose lease is lost, or that outlasts the grace period. Its message is not settled.
  class Cancelled < Exception; end

  Job = Struct.new(:delivery, :thread, :cancelled_at)

  CHANNEL_ARGS = {
    "grpc.keepalive_time_ms" => 3000,
    "grpc.keepalive_timeout_ms" => 11000,
    "grpc.http2.ping_timeout_ms" => 11000,
    "grpc.http2.max_pings_without_data" => 0,
    # A session waits only 3 s for its worker to reconnect.
    "grpc.initial_reconnect_backoff_ms" => 100,
    # This limits a connection attempt, which a frozen node would otherwise hold for 20 s.
    "grpc.min_reconnect_backoff_ms" => 2000,
    "grpc.max_reconnect_backoff_ms" => 1000
  }.freeze

  # `ca` is PEM text. `grace` is how many seconds running handlers get when the worker stops.
  def initialize(address, ca, token, queue, concurrency: 8, grace: 25)
    @stub = QueueService::Stub.new(address, GRPC::Core::ChannelCredentials.new(ca), channel_args: CHANNEL_ARGS)
    @metadata = { "authorization" => "Bearer #{token}" }
    @queue = queue
    @concurrency = concurrency
    @grace = grace
    @session = SecureRandom.hex(16)
    @inbox = Thread::Queue.new
    @state = :WORKER_STATE_WORKING
    @waiting = [] # deliveries without a slot
    @running = [] # jobs
    @acks = []
    @nacks = []
    @heartbeats = 0
    @heartbeat_at = 0
    @valid_until = 0 # The leases are certain until then.
  end

  # Calls the block for each message, each on its own thread, until SIGTERM or SIGINT.
  # Raises if the subscription fails for good, or if cancelled handlers hold every slot for the grace period.
  def run(&handler)
    @handler = handler
    traps = %w[TERM INT].to_h { |signal| [signal, trap(signal) { post { stop } }] }
    timer = Thread.new { loop { sleep 0.1; post {} } }
    subscribe
    step until @stop_at && (drained? || now > @stop_at)
    @running.each { |job| cancel(job) }
    @running.each { |job| job.thread&.join([job.cancelled_at + 2 - now, 0].max) }
    leave
    raise @error if @error
  ensure
    timer&.kill
    @stream&.cancel
    traps&.each { |signal, previous| trap(signal, previous) }
  end

  private

  # Lets the loop run the block.
  def post(&event) = @inbox << event

  def step
    @inbox.pop.call
    @inbox.pop.call until @inbox.empty?
    hand_back if @stop_at
    start(@waiting.shift) while can_start?
    check_slots
    heartbeat if now >= @heartbeat_at
  end

  # The stream

  def subscribe
    # The server requeues the session's messages that the request does not list.
    @waiting.clear
    @last_response = 0
    request = SubscribeRequest.new(queue: @queue, session: @session, status:, concurrency: @concurrency,
                                   max_in_flight: @concurrency, receipts: held + @acks + @nacks.flat_map { _1.receipts.to_a })
    stream = @stream = @stub.subscribe(request, metadata: @metadata, return_op: true)
    Thread.new do
      stream.execute.each { |response| post { receive(response) } }
      post { reopen(nil) }
    rescue GRPC::BadStatus => error
      post { reopen(error) }
    rescue GRPC::Core::CallError # The library reports a proxy's HTML page like this.
      stream.cancel
      post { reopen(nil) }
    end
  end

  def reopen(error)
    return stop(error) if error && !retryable?(error)

    warn "#{@queue}: the stream has ended; subscribing again: #{error&.details}" if @open
    # Only the first attempt after a stream that worked is immediate.
    pause = @open ? 0 : rand(0.1..0.5)
    @open = false
    Thread.new { sleep pause; post { subscribe } }
  end

  def receive(response)
    heartbeat_now unless @open
    @open = @connected = true
    @last_response = response.number unless response.number.zero?
    @waiting.concat(response.deliveries.to_a)
    response.lost.each do |failure|
      next lose(failure) unless failure.reason == :RECEIPT_FAILURE_REASON_EXPIRED

      # A renewal restores the lease, unless another worker has the message by then.
      @valid_until = 0
      heartbeat_now
    end
    hand_back if response.recall
  end

  # BBQ's errors say whether to retry. Any other is from the network or a proxy.
  def retryable?(error)
    details = error.to_rpc_status&.details || []
    from_bbq = details.any? { |detail| detail.unpack(Google::Rpc::ErrorInfo)&.domain == "bbq.v1" }
    return details.any? { |detail| detail.is(Google::Rpc::RetryInfo) } if from_bbq

    return false if error.is_a?(GRPC::PermissionDenied) # by a proxy's policy

    @connected || error.is_a?(GRPC::Unavailable)
  end

  # Heartbeats

  def heartbeat_now = @heartbeat_at = 0

  # Settles, renews and reports in one call. Returns whether the server has answered.
  def heartbeat(timeout: 10)
    sent_at = now
    request = HeartbeatRequest.new(queue: @queue, session: @session, number: @heartbeats += 1, status:,
                                   last_response: @last_response, acks: @acks, nacks: @nacks, renewal: { receipts: held })
    response = @stub.heartbeat(request, metadata: @metadata, deadline: Time.now + timeout)
    @connected = true
    start_acked(@acks, response.failures.map(&:receipt))
    @acks = []
    @nacks = []
    @valid_until = sent_at + response.lease_duration.to_f
    @heartbeat_at = sent_at + response.renew_after.to_f
    response.failures.each { |failure| lose(failure) }
    post {} # Waiting messages may start now.
    true
  rescue GRPC::BadStatus => error
    stop(error) unless retryable?(error)
    @heartbeat_at = now + rand(0.1..0.5)
    false
  end

  def status = WorkerStatus.new(state: @state, busy_slots: @running.count { !leased?(_1) })

  # The receipts of the leases to keep.
  def held = (@waiting + @running.select { leased?(_1) }.map(&:delivery)).map(&:receipt)

  def nack(delivery, **fields)
    @nacks << NackRequest.new(receipts: [delivery.receipt], **fields)
    heartbeat_now
  end

  # Returns the messages that have not started.
  def hand_back
    nack(@waiting.shift, action: :NACK_ACTION_UNSTARTED) while @waiting.any?
  end

  def lose(failure)
    @running.each { |job| cancel(job) if leased?(job) && job.delivery.receipt == failure.receipt }
    lost, @waiting = @waiting.partition { |delivery| delivery.receipt == failure.receipt }
    lost.each { |delivery| nack(delivery, action: :NACK_ACTION_UNSTARTED) }
  end

  # Handlers

  def can_start? = @waiting.any? && @running.size < @concurrency && now < @valid_until

  def start(delivery)
    job = Job.new(delivery)
    @running << job
    return run_handler(job) unless delivery.ack_first
    return ask_to_start(job) if delivery.start_first

    # An at-most-once message waits in its slot until its ack has succeeded.
    @acks << delivery.receipt
    heartbeat_now
  end

  # An ordered at-most-once message keeps its lease, which holds back the next one.
  def ask_to_start(job)
    request = ExtendRequest.new(queue: @queue, receipts: [job.delivery.receipt], start: true)
    response = @stub.extend(request, metadata: @metadata, deadline: Time.now + 10)
    response.failures.empty? ? run_handler(job) : give_back(job)
  rescue GRPC::BadStatus
    give_back(job)
  end

  def give_back(job)
    @running.delete_if { _1.equal?(job) }
    nack(job.delivery, action: :NACK_ACTION_UNSTARTED)
  end

  def start_acked(acks, failed)
    @running.reject! { |job| !job.thread && failed.include?(job.delivery.receipt) }
    @running.each { |job| run_handler(job) if !job.thread && !job.cancelled_at && acks.include?(job.delivery.receipt) }
  end

  def run_handler(job)
    # The thread inherits this mask, so that a cancellation can only interrupt the handler itself.
    job.thread = Thread.handle_interrupt(Cancelled => :never) do
      Thread.new do
        Thread.handle_interrupt(Cancelled => :immediate) { @handler.call(job.delivery) }
        post { finish(job, nil) }
      rescue Exception => error
        post { finish(job, error) }
      end
    end
  end

  def finish(job, error)
    @running.delete_if { _1.equal?(job) }
    heartbeat_now
    delivery = job.delivery
    warn "#{@queue}: message #{delivery.sequence} failed at attempt #{delivery.attempt}: #{error.message}" if error
    # A cancelled handler may have returned normally without finishing its work.
    return unless leased?(job)
    return @acks << delivery.receipt unless error

    nack(delivery, reason: error.message.scrub, **(error.is_a?(Nack) ? error.fields : {}))
  end

  def cancel(job)
    return if job.cancelled_at

    job.cancelled_at = now
    job.thread&.raise(Cancelled, "it was cancelled")
    heartbeat_now
  end

  def check_slots
    stuck = @running.select { |job| job.cancelled_at && now > job.cancelled_at + @grace }
    return if stuck.size < @concurrency

    sequences = stuck.map { |job| job.delivery.sequence }.join(", ")
    stop(RuntimeError.new("#{@queue}: every slot is held by a handler that ignores its cancellation: messages #{sequences}"))
    @stop_at = now
  end

  # Stopping

  def stop(error = nil)
    @error ||= error
    return if @stop_at

    @stop_at = now + @grace
    @state = :WORKER_STATE_DRAINING
    heartbeat_now
  end

  def drained?
    return false if @waiting.any? || @running.any?
    # After an error, further heartbeats may never succeed.
    @error || (@acks.empty? && @nacks.empty?)
  end

  # Ends the session, which makes its remaining messages ready without counting an attempt.
  def leave
    @state = :WORKER_STATE_LEAVING
    return if heartbeat(timeout: 2)

    lost = @acks.size + @nacks.size
    warn "#{@queue}: #{lost} results did not reach the server; their messages will be delivered again" if lost > 0
  end

  def leased?(job) = !job.cancelled_at && (job.delivery.start_first || !job.delivery.ack_first)

  def now = Process.clock_gettime(Process::CLOCK_MONOTONIC)
end
