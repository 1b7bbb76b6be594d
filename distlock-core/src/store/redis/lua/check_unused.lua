-- Like check.lua, for commands that most programs do not need. Semaphores with more than 64 permits use ZCOUNT and ZSCORE. Only wait
-- queue format 4 uses the others, but `distlock doctor --json` still reports them.
--
-- KEYS: a key that is never written. HSET is rejected, because its last field has no value.
local replies = {
  redis.pcall('HDEL', KEYS[1], 'x'),
  redis.pcall('HGET', KEYS[1], 'x'),
  redis.pcall('HMGET', KEYS[1], 'x'),
  redis.pcall('HSET', KEYS[1], 'x', 'x', 'x'),
  redis.pcall('ZCOUNT', KEYS[1], 0, 0),
  redis.pcall('ZRANK', KEYS[1], 'x'),
  redis.pcall('ZSCORE', KEYS[1], 'x'),
}
for index, reply in ipairs(replies) do
  replies[index] = type(reply) == 'table' and reply.err or ''
end
return replies
