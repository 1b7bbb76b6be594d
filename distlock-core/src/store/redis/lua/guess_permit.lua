-- Takes the first free one of a few permits that the client has picked, unless somebody waits.
--
-- This does not look for the owner among the other permits, so the client only sends it as an owner's first request.
--
-- KEYS: the poll marker and the wait queue (see queue.lua), and then the keys of the permits.
-- ARGV: the owner, and the TTL in ms.
-- Returns the position of the granted permit among the given ones, from 1, or 0 if nothing was granted.
local POLL_MARKER, QUEUE = 1, 2
local owner, ttl = ARGV[1], ARGV[2]

if redis.call('ZCARD', KEYS[QUEUE]) == 0 and not redis.call('GET', KEYS[POLL_MARKER]) then
  for index = QUEUE + 1, #KEYS do
    if redis.call('SET', KEYS[index], owner, 'NX', 'PX', ttl) then
      return index - QUEUE
    end
  end
end
return 0
