-- Ends the owner's lease without a look at the queue, or has an owner that nobody is keep the lock for a while.
-- Follows owner.lua.
-- KEYS: lock.
-- ARGV: owner; and to keep the lock, the other owner and for how many ms.
-- Answers 1, or 0 if the lock is not the owner's (in not_the_owners.lua). Returns 2 for a kept lock that was marked
-- as having waiters.
--
-- The other owner takes the lock over, because a late renewal or question would make the first one's lease longer.
if is_owners then
  redis.call('DEL', KEYS[1]) -- also lets SET write when memory is full
  if ARGV[2] then
    redis.call('SET', KEYS[1], ARGV[2], 'PX', ARGV[3])
    return value == ARGV[1] and 1 or 2
  end
  return 1
elseif value == ARGV[2] then
  return 1 -- this was sent twice
end
