-- Fast paths of readers.lua, which documents the keys and arguments. These releases need neither the clock nor a hand-over. Each
-- one writes before it replies, so a replica rejects it.
local LOCK, POLL_MARKER, QUEUE, READERS = 1, 2, 3, 6
local NOT_OWNER, OK, WAITS, POLLS = 0, 1, 2, 3

-- The stand-in is a timestamp of 18 characters, followed by this. It has the form of an owner, so writers queue instead of polling.
local STAND_IN = '-8000-000000000000 readers'

local action, owner = ARGV[1], ARGV[2]
local is_release = (action == 'queue' or action == 'leave') and owner ~= ''
local value = redis.call('GET', KEYS[LOCK]) or ''
local is_open = string.sub(value, 19, 45) == STAND_IN .. ' '

if is_release and is_open and not ARGV[4] then
  local longest_two = redis.call('ZRANGE', KEYS[READERS], '-2', '-1')
  if longest_two[2] then
    -- If another reader has the longest lease, the lock's expiry stays as it is.
    if longest_two[2] ~= owner and redis.call('ZREM', KEYS[READERS], owner) == 1 then
      return OK
    end
  elseif longest_two[1] == owner and redis.pcall('ZCARD', KEYS[QUEUE]) == 0 then
    -- The last reader leaves, and nobody waits.
    redis.call('DEL', KEYS[LOCK], KEYS[READERS])
    return OK
  end
end
