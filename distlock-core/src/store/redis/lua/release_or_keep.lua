-- Ends the owner's lease without reading the queue: for `at_least`, and where the queue cannot be used, as on a Redlock node.
-- The usual release is release.lua. owner.lua is prepended to this file, and not_owner.lua is appended.
--
-- For `at_least`, the client passes a placeholder owner, which keeps the lock for `keep_ms`. The real owner cannot keep it,
-- because a delayed renewal or acquire of that owner would extend the lease.
--
-- Returns 1, or 2 if the lock is kept and was marked as having waiters.
local placeholder, keep_ms = ARGV[2], ARGV[3]

if is_owner and placeholder then
  -- After a first write, SET succeeds when the server is out of memory. That write must not be DEL, because the source of a
  -- migrating slot rejects commands for a key that it no longer has. The ACL may deny PEXPIRE where renewals use SET IFEQ.
  redis.pcall('PEXPIRE', KEYS[LOCK], keep_ms)
  redis.call('SET', KEYS[LOCK], placeholder, 'PX', keep_ms)
  return value == owner and 1 or 2
elseif is_owner then
  redis.call('DEL', KEYS[LOCK])
  return 1
elseif value == placeholder then
  -- This release was sent twice.
  return 1
end
