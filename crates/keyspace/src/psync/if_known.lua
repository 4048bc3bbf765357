-- Executes the command in ARGV if the server knows it. An unknown command sent directly would abort the whole
-- transaction.
redis.pcall(unpack(ARGV))
