-- Prefix for read.lua and not_owner.lua. A replica rejects every write, even one that changes nothing, so the reply to such a write
-- detects a replica. In a cluster, Valkey 9.1 reports a "non local key" instead of READONLY.
local function is_from_replica(reply)
  return type(reply) == 'table' and (string.find(reply.err, 'READONLY') or string.find(reply.err, 'non local key'))
end
