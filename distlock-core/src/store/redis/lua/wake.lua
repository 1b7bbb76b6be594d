-- Tells every waiter in the queue to send its request again: the lock expires sooner than it was told, or the work that
-- it waits for is completed.
-- KEYS: waiters.
--
-- The message has three words. Versions that only know hand-overs, which have at least four, ignore it.
for _, entry in ipairs(redis.call('ZRANGE', KEYS[1], '0', '-1')) do
  local waiter, channel = string.match(entry, '^(%S+ %S+) %d+ %d+ %d+ %d+ (.+)$')
  redis.call('PUBLISH', channel, 'wake ' .. waiter)
end
return 1
