-- Lets the owner's lease last for a ttl from now. Notes that its work is done, if that is named. Follows owner.lua.
-- KEYS: lock; on a node of a quorum, or if the work is done, broken owners; done.
-- ARGV: owner, ttl in ms; the note that the work is done, `PX`, and for how many ms it is.
-- Answers 1, or 0 if the lock is not the owner's, or the owner was broken (in not_the_owners.lua). Returns 2 if
-- the completion was recorded for a lock that is marked as having waiters.
--
-- PEXPIRE, not SET: it works when memory is full, after which SET does, too, and it never creates the key. A node may be
-- told to break an owner whose acquire is still under way to it, and which it grants then: see break_lock.lua.
local broken = KEYS[2] and redis.call('GET', KEYS[2])
if is_owners and not (broken and string.find(broken, redis.sha1hex(ARGV[1]), 1, true)) then
  redis.call('PEXPIRE', KEYS[1], ARGV[2])
  if KEYS[3] then
    redis.call('SET', KEYS[3], unpack(ARGV, 3))
    return value == ARGV[1] and 1 or 2
  end
  return 1
end
