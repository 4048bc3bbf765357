-- Begins a script whose last argument is its database.
redis.call('SELECT', ARGV[#ARGV])
