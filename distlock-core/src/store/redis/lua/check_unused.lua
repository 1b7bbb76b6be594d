-- Like check.lua, for commands that only earlier releases need. `distlock doctor --json` still reports them.
-- KEYS: a key that is never written. HSET is rejected, because its last field has no value.
local replies = {
  redis.pcall('HDEL', KEYS[1], 'x'),
  redis.pcall('HGET', KEYS[1], 'x'),
  redis.pcall('HMGET', KEYS[1], 'x'),
  redis.pcall('HSET', KEYS[1], 'x', 'x', 'x'),
  redis.pcall('ZRANK', KEYS[1], 'x'),
  redis.pcall('ZSCORE', KEYS[1], 'x'),
}
for at, reply in ipairs(replies) do
  replies[at] = type(reply) == 'table' and reply.err or ''
end
return replies
