# The scripted worker of clients/conformance/scenarios.md, on top of the example.
require_relative "../worker"

options = ARGV.each_slice(2).to_h
path = ENV.fetch("BBQ_PROFILE")
profile = File.read(path).scan(/^(\w+) = (?:"""(.*?)"""|"(.*?)")/m).to_h { |key, long, short| [key, long || short] }
ca = profile["ca"].include?("-----BEGIN") ? profile["ca"] : File.read(File.expand_path(profile["ca"], File.dirname(path)))
worker = Worker.new(profile["url"].delete_prefix("https://"), ca, profile["token"], options["--queue"],
                    Integer(options["--subscriptions"]))

$stdout.sync = true
waiting = {}
Thread.new do
  $stdin.set_encoding("UTF-8").each_line(chomp: true) do |line|
    sequence, *instruction = line.split(" ", 3)
    waiting.delete(Integer(sequence))&.push(instruction)
  end
  exit!(0)
end

worker.run do |delivery|
  instructions = waiting[delivery.sequence] = Thread::Queue.new
  $stdout.write "start #{delivery.sequence} #{delivery.attempt}\n"
  verb, argument = instructions.pop
  delay = { seconds: argument.to_i / 1000, nanos: argument.to_i % 1000 * 1_000_000 }
  case verb
  when "fail" then raise argument
  when "permanent" then raise Worker::Nack.new("permanent", dead_letter: true)
  when "retry-after" then raise Worker::Nack.new("later", delay: delay)
  when "snooze" then raise Worker::Nack.new("snoozed", snooze: true, delay: delay)
  end
ensure
  next $stdout.write "cancelled #{delivery.sequence}\n" unless verb # `next` stops the kill, and returns normally.
end
