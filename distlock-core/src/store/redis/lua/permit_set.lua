-- A semaphore with more than 64 permits. Permits 0 to 63 are keys, as in a smaller semaphore, and the others are in one sorted set.
-- Each number is stored in one place only, so callers with different limits can share a key, even if some do not know the set.
--
-- The set has two members for each number N that has been used, and these numbers have no gaps:
--   N        Scored by the end of the lease in us on the server's clock, or by -N while the permit is free.
--   <owner>  Scored by N, until the permit is free again. A fraction holds the age that queue.lua would put in the mark.
-- So one set is an index by owner, by number, by expiry and by lowest free number. Nothing is swept: an expired lease stays until a
-- request needs its number, or until the set expires with its longest lease.
--
-- Reading the 64 keys is expensive, so a call has two forms. The *short form* only has the keys up to FIRST_PERMIT. It is for a
-- holder in the set, and for an owner's first request. The *long form* also runs queue.lua on all 64 keys.
--
-- next_fence.lua is prepended to this file, followed by queue.lua as the body of the function `queue(KEYS, ARGV)`.
--
-- KEYS
--   SET           The sorted set. `renew` and `leave` have no other key.
--   QUEUE         The wait queue.
--   FULL_MARKER   Exists for a moment after a long form has found all 64 keys taken, so that short forms can skip them. It can only
--                 cause a refusal, so a stale marker cannot exceed the limit.
--   FIRST_PERMIT  Permit 0. In the long form, the other keys of queue.lua follow.
--
-- ARGV
--   1    The action:
--          request  The arguments of queue.lua follow.
--          release  The same, but a release carries no request.
--          leave    Like `release`, but grants the permit to nobody.
--          renew    The owner and the TTL in ms follow. For `at_least`, a placeholder comes last, as in release_or_keep.lua.
--   2    The number of the permit. Only a renewal and a force unlock read it.
--   3..  The action's arguments.
--
-- Returns the same as queue.lua, or NEEDS_LONG_FORM if a request in the short form was neither granted nor queued.

local SET, QUEUE, FULL_MARKER, FIRST_PERMIT = 1, 2, 3, 4
local NOT_OWNER, OK, WAITS, POLLS, NEEDS_LONG_FORM = 0, 1, 2, 3, 5
local KEY_PERMITS = 64

local action = ARGV[1]
local is_long_form = KEYS[FIRST_PERMIT + 1] ~= nil
local now = clock + 0

-- Returns the number that belongs to `owner`, as a string. The lease may have expired.
local function number_of(owner)
  local score = redis.call('ZSCORE', KEYS[SET], owner)
  return score and string.match(score, '^%d+')
end

-- Starts or restarts a lease. `...` is the score and the name of an owner to add.
local function start_lease(number, ttl, ...)
  ttl = ttl + 0
  local changes = redis.call('ZADD', KEYS[SET], 'CH', string.format('%.0f', now + ttl * 1000), number, ...)
  -- The set must outlive the lease. With a spare second, most calls need not extend it.
  -- On a coarse clock, a renewal can leave the score as it is. It must still write something, or WAIT would not cover the lease.
  local remaining = redis.call('PTTL', KEYS[SET])
  if remaining < ttl + 500 or changes == 0 then
    redis.call('PEXPIRE', KEYS[SET], string.format('%.0f', math.max(remaining, ttl + 1000)))
  end
end

-- Gives the free permit `number` to an owner that has waited for `waited` us, and has no number in the set.
local function grant(number, owner, waited, ttl)
  local score = number
  if waited >= 1000000 then
    local MAX_AGE_MS = 2 ^ 36
    local age = now / 1000 - tonumber(owner:sub(1, 8), 16) * 65536 - tonumber(owner:sub(10, 13), 16)
    score = string.format('%.17g', number + math.max(0, math.min(age, waited / 1000, MAX_AGE_MS - 1)) / MAX_AGE_MS)
  end
  start_lease(number, ttl, score, owner)
end

-- Gives the free permit `number` to the first live waiter that can use it, unless the requester has waited longer. Returns whether
-- it did. This follows `hand_over` in queue.lua.
local function hand_over(number, requester, requester_waited)
  local position = '0'
  while true do
    local entry, arrival = unpack(redis.call('ZRANGE', KEYS[QUEUE], position, position, 'WITHSCORES'))
    if not entry or (requester and requester_waited > now - arrival) then
      return false
    end
    local waiter, waited_at_request, ttl, _, permits, channel = string.match(entry, ENTRY)
    if permits + 0 <= number + 0 then
      position = position + 1
    else
      redis.call('ZREM', KEYS[QUEUE], entry)
      if waiter == requester then
        return false
      end
      local is_recent = math.abs(now - arrival - waited_at_request) < SILENT_AFTER_US
      -- A delayed request can leave an entry for an owner that is in the set already. An owner can only have one number there.
      if is_recent and (redis.pcall('PUBSUB', 'NUMSUB', channel)[2] or 0) > 0 and not number_of(waiter) then
        grant(number, waiter, now - arrival, ttl)
        redis.pcall('PUBLISH', channel, '#' .. number .. ' ' .. waiter .. ' ' .. KEYS[SET])
        return true
      end
    end
  end
end

local function owner_of(number)
  return redis.call('ZRANGE', KEYS[SET], number, '(' .. (number + 1), 'BYSCORE', 'LIMIT', '0', '1')[1]
end

-- ZREM comes first, because a script may only write after such a command when the server is out of memory.
local function free(number, owner)
  redis.call('ZREM', KEYS[SET], owner)
  redis.call('ZADD', KEYS[SET], '-' .. number, number)
end

-- Renew ---------------------------------------------------------------------------------------------------------------

if action == 'renew' then
  local number, owner, ttl, placeholder = ARGV[2], ARGV[3], ARGV[4], ARGV[5]
  -- A replica rejects ZREM, so it cannot wrongly reply NOT_OWNER. After ZREM, writes succeed when the server is out of memory.
  redis.call('ZREM', KEYS[SET], '')
  if number_of(owner) ~= number or redis.call('ZSCORE', KEYS[SET], number) + 0 < now then
    -- The release for `at_least` was sent twice.
    return placeholder and number_of(placeholder) == number and OK or NOT_OWNER
  end
  -- Placeholders are less random than owners. If two are equal, the second owner keeps its own name.
  if placeholder and not number_of(placeholder) then
    redis.call('ZREM', KEYS[SET], owner)
    start_lease(number, ttl, number, placeholder)
  else
    start_lease(number, ttl)
  end
  return OK
end

-- Release -------------------------------------------------------------------------------------------------------------

if action ~= 'request' then
  local owner = ARGV[3]
  if #owner == 40 then
    local holder = owner_of(ARGV[2])
    owner = holder and redis.sha1hex(holder) == owner and holder or owner
  end
  local number = number_of(owner)
  if number and redis.call('ZSCORE', KEYS[SET], number) + 0 >= now then
    free(number, owner)
    if action == 'release' then
      if ARGV[5] then
        redis.call('ZREM', KEYS[QUEUE], unpack(ARGV, 5))
      end
      hand_over(number)
    end
    return OK
  elseif is_long_form then
    redis.call('DEL', KEYS[FULL_MARKER])
    return queue({unpack(KEYS, FIRST_PERMIT)}, {unpack(ARGV, 3)})
  end
  -- As for a renewal, this detects a replica.
  redis.call('ZREM', KEYS[SET], '')
  return NOT_OWNER
end

-- Request, step 1: find the owner in the set --------------------------------------------------------------------------

local entry = ARGV[4]
local requester, waited, ttl, _, limit, channel = string.match(entry, ENTRY)
waited = waited + 0

-- The requester has not received its hand-over, or the request was sent twice. The client counts the lease from this request.
local own_number = number_of(requester)
if own_number then
  redis.call('ZREM', KEYS[QUEUE], '', unpack(ARGV, 5))
  start_lease(own_number, ttl)
  return {OK, own_number + 0}
end

-- The first count includes holders above this limit, so after a limit was lowered, the second one can be higher. It is skipped where
-- an estimate will do: the client sends the long form if it needs the exact number.
local free_in_set = limit - KEY_PERMITS - redis.call('ZCOUNT', KEYS[SET], clock, '+inf')
if is_long_form or free_in_set <= 0 then
  free_in_set = math.max(free_in_set, redis.call('ZCOUNT', KEYS[SET], '(-' .. limit, '-1'))
end

-- Step 2: try the keys ------------------------------------------------------------------------------------------------

local refusal
if is_long_form then
  local reply = queue({unpack(KEYS, FIRST_PERMIT)}, {unpack(ARGV, 3)})
  refusal = type(reply) == 'table' and reply or {reply}
  if refusal[1] == OK then
    if reply ~= OK and reply[3] then
      reply[3] = reply[3] + free_in_set
    end
    return reply
  end
end

-- As in queue.lua, a call without `wait` can take a free permit ahead of the queue.
local has_waiters = redis.call('ZCARD', KEYS[QUEUE]) > 0

-- Permit 0 is used first, because that is the one that `inspect` shows and that readers and plain locks wait for.
if not is_long_form and not has_waiters and redis.call('SET', KEYS[FIRST_PERMIT], requester, 'NX', 'PX', ttl) then
  return {OK, 0, free_in_set}
end

-- Step 3: try the set -------------------------------------------------------------------------------------------------

-- Each round frees an expired lease or serves an earlier waiter, so the loop ends.
local next_expiry
while true do
  local number = redis.call('ZRANGE', KEYS[SET], '-1', '(-' .. limit, 'BYSCORE', 'REV', 'LIMIT', '0', '1')[1]
  if not number then
    local earliest, ends = unpack(redis.call('ZRANGE', KEYS[SET], '1000000', '+inf', 'BYSCORE', 'LIMIT', '0', '1', 'WITHSCORES'))
    if earliest and ends + 0 < now then
      free(earliest, owner_of(earliest) or '')
    else
      -- No number below the limit is free, so each has two members. This is then the first unused number, or it is too high.
      local members = redis.call('ZCARD', KEYS[SET])
      number = KEY_PERMITS + math.floor(members / 2)
      -- A script that the ACL has stopped halfway can leave a number without its owner.
      while number < limit + 0 and redis.call('ZSCORE', KEYS[SET], number) do
        number = number + 1
      end
      if number >= limit + 0 then
        next_expiry = ends
        break
      end
      number = string.format('%d', number)
      if members == 0 then
        -- An ACL that denies ZREM must fail this request, because the permit could not be renewed or released.
        redis.call('ZREM', KEYS[SET], '')
        -- A member of more than 64 bytes makes Redis use a skip list. It would search a small set linearly, at twice the cost.
        redis.call('ZADD', KEYS[SET], '0', string.rep('-', 65))
      end
    end
  end

  if number then
    if free_in_set > 0 then
      free_in_set = free_in_set - 1
    end
    if not (has_waiters and channel ~= '-' and hand_over(number, requester, waited)) then
      if refusal then
        redis.call('ZREM', KEYS[QUEUE], entry)
      end
      grant(number, requester, waited, ttl)
      return {OK, number + 0, free_in_set}
    end
  end
end

-- Step 4: refuse ------------------------------------------------------------------------------------------------------

-- Only this script and release_permit.lua delete the marker. So a waiter that relied on it soon repeats its request in the long form.
local FULL_MARKER_MS, RECHECK_MS = 10, 100

if refusal then
  local remaining = refusal[2]
  if not remaining then
    return refusal[1]
  elseif remaining >= RECHECK_MS then
    redis.pcall('SET', KEYS[FULL_MARKER], '1', 'PX', FULL_MARKER_MS)
  end
else
  local holder = redis.call('GET', KEYS[FULL_MARKER]) and redis.call('GET', KEYS[FIRST_PERMIT])
  if not holder then
    return NEEDS_LONG_FORM
  elseif channel == '-' or channel == '?' then
    refusal = {POLLS, redis.call('PTTL', KEYS[FIRST_PERMIT]), holder}
  else
    redis.call('ZADD', KEYS[QUEUE], string.format('%.0f', now - waited), entry)
    redis.call('PEXPIRE', KEYS[QUEUE], '10000')
    refusal = {WAITS, RECHECK_MS, holder}
  end
end

-- An expired lease causes no hand-over, so the requester retries when the first one ends.
local until_next_expiry = math.ceil((next_expiry - now) / 1000)
if refusal[2] < 0 or until_next_expiry < refusal[2] then
  refusal[2] = until_next_expiry
end
return refusal
