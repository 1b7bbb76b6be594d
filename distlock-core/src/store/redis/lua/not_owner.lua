-- Suffix for renew.lua, release_or_keep.lua and complete.lua, reached if the owner does not hold the lock. Returns 0, or a
-- replica's READONLY error.
--
-- A replica that has not received the lock yet must not reply "not the owner". Replicas reject every write, even one that changes
-- nothing, so this ZREM detects a replica.
local reply = redis.pcall('ZREM', KEYS[LOCK], '')
local is_replica = type(reply) == 'table' and string.find(reply.err, 'READONLY', 1, true)
if is_replica then
  return reply
end
return 0
