-- Returns the number of subscribers of a channel as queue.lua sees it: 0 if the command fails.
-- KEYS: a key by which a proxy routes the script.
-- ARGV: the channel.
return redis.pcall('PUBSUB', 'NUMSUB', ARGV[1])[2] or 0
