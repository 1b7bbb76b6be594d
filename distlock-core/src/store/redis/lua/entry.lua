-- What every script that reads the wait queue has to agree on. This file is prepended to them.

-- The fields of a queue entry:
--   owner      The owner token and the label.
--   waited     How long the owner had waited when it sent this request, in us.
--   ttl        In ms.
--   fence_ttl  The fencing counter's TTL in ms, or 0 if the owner needs no fencing token.
--   permits    How many holders the owner allows at a time, or 0 for a reader (see readers.lua).
--   channel    Where the owner is notified, or - if it does not wait. With ?, the owner waits for its turn, but cannot be
--              notified yet, so its entry is not stored.
local ENTRY = '^(%S+ %S+) (%d+) (%d+) (%d+) (%d+) (.+)$'

-- A waiter that has sent no request for this long is presumed stalled or dead, and is skipped.
local SILENT_AFTER_US = 3600000
