# The same as job.py.
def job(body)
  name, action, argument = (body.empty? ? "0 sleep 0" : body).split
  $stdout.write("start #{name}\n")
  case action
  when "fail" then raise argument
  when "sleep" then sleep argument.to_f
  when "compute"
    finish = Time.now + argument.to_f
    nil while Time.now < finish
  when "await" then sleep 0.05 until File.exist?(argument)
  end
  $stdout.write("end #{name}\n")
end
