-- Notes that the owner with this SHA-1 was broken, so that it cannot take the lock again, and ends its lease
-- unless somebody may wait for the lock: then queue.lua does. Work that is done is forgotten by an id of its own:
-- the SHA-1 of that SHA-1.
-- KEYS: lock, broken owners, done.
-- ARGV: the SHA-1 of the owner, ms for which it cannot take the lock again at least.
-- Answers 1, or 0 if that owner does not hold the lock; 2 if it does, and somebody may wait.
--
-- Without the note, a quorum would heal this node while other nodes have yet to be told. So it is written even if
-- the lock is not the owner's here.
local done = string.match(redis.call('GET', KEYS[3]) or '', '^[^\n]+')
local forgotten = done and redis.sha1hex(redis.sha1hex(done)) == ARGV[1] and redis.call('DEL', KEYS[3])
local value = redis.call('GET', KEYS[1]) or ''
local broken = redis.call('GET', KEYS[2]) or ''
local holder = string.match(value, '^(%S+ %S+) %+%d*$')
local is_held = value ~= '' and redis.sha1hex(holder or value) == ARGV[1]
local lasts = math.max(tonumber(ARGV[2]), redis.call('PTTL', KEYS[2]), is_held and redis.call('PTTL', KEYS[1]) or 0)
if is_held and not holder then
  redis.call('DEL', KEYS[1])
end
if not string.find(broken, ARGV[1], 1, true) then
  broken = string.sub(ARGV[1] .. ' ' .. broken, 1, 16 * 41) -- the latest 16
end
-- It is refused when memory is full. The lease has ended all the same.
redis.pcall('SET', KEYS[2], broken, 'PX', string.format('%.0f', lasts))
return is_held and (holder and 2 or 1) or forgotten or 0
