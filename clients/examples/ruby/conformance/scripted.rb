# The scripted worker of clients/conformance/scenarios.md, on top of the example.
require_relative "../worker"

options = ARGV.each_slice(2).to_h
path = ENV.fetch("BBQ_PROFILE")
profile = File.read(path).scan(/^(\w+) = (?:"""(.*?)"""|"(.*?)")/m).to_h { |key, long, short| [key, long || short] }
ca = profile["ca"].include?("-----BEGIN") ? profile["ca"] : File.read(File.expand_path(profile["ca"], File.dirname(path)))
worker = Worker.new(profile["url"].delete_prefix("https://"), ca, profile["token"], options["--queue"],
                    concurrency: Integer(options["--subscriptions"]),
                    grace: Integer(ENV.fetch("BBQ_SCRIPTED_GRACE_MS", "25000")) / 1000.0)

Handler = Struct.new(:sequence, :instructions, :stubborn)
handlers = [] # oldest first
$stdout.sync = true

Thread.new do
  $stdin.set_encoding("UTF-8").each_line(chomp: true) do |line|
    sequence, *instruction = line.split(" ", 3)
    next unless (handler = handlers.find { _1.sequence == Integer(sequence) })

    if instruction == ["stubborn"]
      handler.stubborn = true
      $stdout.write "stubborn #{sequence}\n"
    else
      handlers.delete(handler).instructions << instruction
    end
  end
  exit!(0)
end

worker.run do |delivery|
  handler = Handler.new(delivery.sequence, Thread::Queue.new)
  handlers << handler
  $stdout.write "start #{delivery.sequence} #{delivery.attempt}\n"
  begin
    verb, argument = handler.instructions.pop
  rescue Worker::Cancelled
    $stdout.write "cancelled #{delivery.sequence}\n"
    retry if handler.stubborn
    handlers.delete(handler)
  end
  delay = { seconds: argument.to_i / 1000, nanos: argument.to_i % 1000 * 1_000_000 }
  case verb
  when "fail" then raise argument
  when "permanent" then raise Worker::Nack.new("permanent", action: :NACK_ACTION_DEAD_LETTER)
  when "retry-after" then raise Worker::Nack.new("later", delay: delay)
  when "snooze" then raise Worker::Nack.new("snoozed", action: :NACK_ACTION_SNOOZE, delay: delay)
  end
end
