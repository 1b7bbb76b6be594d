-- Snippet in front of queue.lua, with its keys and arguments: a release that names the next waiter of its process, which
-- wants no fencing token. Without the mark and the note nobody else waits, so neither the clock nor the queue is read.
-- When memory is full, SET is refused, and queue.lua goes on.
local first_value = redis.call('GET', KEYS[1])
-- A background release of an unmarked lock needs no queue either.
if ARGV[2] == 'unless-marked' and first_value == ARGV[1] then
  return redis.call('DEL', KEYS[1])
end
if first_value == ARGV[1] and first_value ~= '' and not ARGV[3] and not redis.pcall('GET', KEYS[2]) then
  -- One that has waited for a second gets that time in its mark.
  local waiter, ttl = string.match(ARGV[2], '^(%S+ %S+) %d%d?%d?%d?%d?%d? (%d+) 0 1 ')
  if waiter and redis.pcall('SET', KEYS[1], waiter, 'PX', ttl).ok then return 1 end
end
