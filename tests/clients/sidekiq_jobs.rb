# Sidekiq on its defaults: jobs, scheduled jobs, retries, dead jobs and the heartbeat. The worker requires this file
# too. Arguments: host, port.
ENV["REDIS_URL"] = "redis://#{ARGV[0]}:#{ARGV[1]}" if $PROGRAM_NAME == __FILE__

require "sidekiq"
require "sidekiq/api"

LIMIT = 60

def redis(*command)
  Sidekiq.redis { |connection| connection.call(*command) }
end

class Note
  include Sidekiq::Worker

  def perform(what)
    redis("RPUSH", "notes", what)
  end
end

class Flaky
  include Sidekiq::Worker

  def perform
    raise "on purpose" if redis("INCR", "tries") == 1
  end
end

class Hopeless
  include Sidekiq::Worker
  sidekiq_options retry: 0

  def perform
    raise "on purpose"
  end
end

def eventually(what)
  deadline = Time.now + LIMIT
  until yield
    raise "not in time: #{what}" if Time.now > deadline

    sleep 0.02
  end
end

def check_jobs
  Sidekiq::Client.push_bulk("class" => Note, "args" => (1..10).map { |n| [n] })
  eventually("the jobs are done") { redis("LRANGE", "notes", 0, -1).map(&:to_i).sort == (1..10).to_a }
  eventually("the heartbeat") { Sidekiq::ProcessSet.new.size == 1 }

  # Sidekiq looks for due jobs only every few seconds, so these are enqueued as its web page does it.
  Note.perform_in(3600, 11)
  Sidekiq::ScheduledSet.new.first.add_to_queue
  eventually("the scheduled job") { redis("LINDEX", "notes", -1) == "11" }
  Flaky.perform_async
  eventually("a retry is planned") { Sidekiq::RetrySet.new.size == 1 }
  Sidekiq::RetrySet.new.retry_all
  eventually("the retry") { redis("GET", "tries") == "2" }
  Hopeless.perform_async
  eventually("a dead job") { Sidekiq::DeadSet.new.size == 1 }
end

if $PROGRAM_NAME == __FILE__
  worker = spawn("sidekiq", "--require", File.expand_path(__FILE__))
  begin
    check_jobs
  ensure
    Process.kill("TERM", worker)
    Process.wait(worker)
  end
  raise "the process is still listed" unless Sidekiq::ProcessSet.new.size.zero?
end
