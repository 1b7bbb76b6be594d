-- Prefix for other scripts: reads the server's clock, and issues fencing tokens with the formula of `FencingToken::draw`.
--
-- Numbers stay strings where possible, because a conversion costs almost as much as a command.

-- In us since 1970. If the ACL denies TIME, the script fails here, before it has written anything.
local time = redis.call('TIME')
local clock = time[1] .. string.sub('00000' .. time[2], -6)

-- Issues a fencing token, and stores it in KEYS[counter] for `ttl` ms. Returns the token, or nil and the error if the counter
-- cannot be written.
--
-- The proposed `token` comes from a clock, so tokens keep increasing even if the counter is lost. If the counter is not lower
-- than the proposal, because the clock has not moved or has stepped back, the token is the counter plus one.
local function next_fence(counter, ttl, token)
  local stored = redis.pcall('SET', KEYS[counter], token, 'PX', ttl, 'GET')
  if type(stored) == 'table' then
    return nil, stored
  end
  -- Decimal strings of equal length compare like numbers.
  if stored and not (#stored == #token and stored < token) then
    token = string.format('%.0f', math.max((tonumber(stored) or 0) + 1, token + 0))
    redis.call('SET', KEYS[counter], token, 'PX', ttl)
  end
  return token
end
