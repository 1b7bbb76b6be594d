-- Tells every waiter in the queue to repeat its request, because the lock now expires earlier than the waiter expects, or because
-- the work that it waits for is completed.
--
-- The message has three words. A hand-over message has at least four, so clients that only know hand-overs ignore this one.
local QUEUE = 1

for _, entry in ipairs(redis.call('ZRANGE', KEYS[QUEUE], '0', '-1')) do
  local waiter, channel = string.match(entry, '^(%S+ %S+) %d+ %d+ %d+ %d+ (.+)$')
  -- A writer that polls has no channel (see readers.lua).
  if channel ~= '-' then
    redis.call('PUBLISH', channel, 'wake ' .. waiter)
  end
end
return 1
