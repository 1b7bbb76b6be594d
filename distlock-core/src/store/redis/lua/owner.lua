-- Snippet: the lock's value, and whether the lock is the owner's, with or without the mark that somebody may wait.
-- KEYS: lock.
-- ARGV: owner.
local value = redis.call('GET', KEYS[1])
local is_owners = value and string.find(value .. ' +', ARGV[1] .. ' +', 1, true) == 1
