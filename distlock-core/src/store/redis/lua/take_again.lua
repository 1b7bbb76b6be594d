-- Takes a lock again that the server has lost, if it is free. Follows owner.lua.
-- KEYS: lock, broken owners, fencing counter (for a fenced lease only).
-- ARGV: owner token, ms that are left of the ttl; the lease's fencing token if it has one, and ms that the counter lasts.
-- Answers 1, or 0 if another owner holds the lock, or this one was broken: see break_lock.lua.
--
-- A counter that is higher stays as it is and is not a reason to refuse: a failed attempt of a contender
-- leaves one.
local fence = tonumber(ARGV[3])
if value then
  return is_owners and 1 or 0 -- 1: sent twice
elseif string.find(redis.call('GET', KEYS[2]) or '', redis.sha1hex(ARGV[1]), 1, true) then
  return 0
elseif fence then
  local highest = math.max(tonumber(redis.call('GET', KEYS[3])) or 0, fence)
  redis.call('SET', KEYS[3], string.format('%.0f', highest), 'PX', ARGV[4])
end
redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
return 1
