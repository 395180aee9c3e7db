# The same as post.py, with Net::HTTP.
require "net/http"

$stdout.sync = true
url = URI(ENV.fetch("URL"))
headers = { "authorization" => "Bearer #{ENV.fetch("TOKEN")}", "content-type" => "application/json" }
Net::HTTP.start(url.host, url.port, use_ssl: true, ca_file: ENV.fetch("CA")) do |http|
  $stdin.each_line do |line|
    method, request = line.split(" ", 2)
    response = http.post("/bbq.v1.QueueService/#{method}", request, headers)
    puts "#{response.code} #{response.body}"
  end
end
