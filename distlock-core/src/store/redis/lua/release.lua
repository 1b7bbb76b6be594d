-- The usual release: an atomic compare-and-delete. A server that has DELIFEQ or DELEX gets that command instead.
--
-- KEYS: the lock.
-- ARGV: the owner.
-- Returns 1, or 0 if nothing was deleted: the owner does not hold the lock, or the lock is marked as having waiters.
-- queue.lua then hands the lock to the first waiter.
if redis.call('GET', KEYS[1]) == ARGV[1] then
  return redis.call('DEL', KEYS[1])
end
return 0
