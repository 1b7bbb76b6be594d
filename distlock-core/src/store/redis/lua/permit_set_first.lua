-- The fast path of permit_set.lua, which documents the keys and arguments: a holder releases while nobody waits.
--
-- It does not read the clock, so it also releases a lease that has expired. That is harmless, because the owner is only in the set
-- as long as nobody else has been granted its permit.
local SET, QUEUE, FULL_MARKER, FIRST_PERMIT = 1, 2, 3, 4

if ARGV[1] == 'release' and not KEYS[FIRST_PERMIT] and redis.call('ZCARD', KEYS[QUEUE]) == 0 then
  local score = redis.call('ZSCORE', KEYS[SET], ARGV[3])
  if score then
    local number = score == ARGV[2] and score or string.match(score, '^%d+')
    redis.call('ZREM', KEYS[SET], ARGV[3])
    redis.call('ZADD', KEYS[SET], '-' .. number, number)
    return 1
  end
end
