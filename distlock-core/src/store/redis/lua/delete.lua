-- The usual release, for a server that has neither DELIFEQ nor DELEX.
-- KEYS: lock.
-- ARGV: owner.
-- Answers 1, or 0 if nothing was changed: somebody may wait, or the lock is not the owner's.
return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('DEL', KEYS[1]) or 0
