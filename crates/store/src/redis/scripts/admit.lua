-- Changes the membership: the set of replicas (further daemons of the region) that may write. Admits some,
-- and removes others. Concatenated after core.lua. See membership.lua.
--
-- KEYS[2]    the membership
-- KEYS[3..]  for each replica: its numbers, and the calls that it leaves when it stops
-- ARGV[4]    '<dd' for each replica: its id, and the silence after which it is removed (0: at once). A
--            negative silence admits the replica.
-- Answer     K, '<d': now
local REMOVED_TTL_MS = '86400000'
local refusal = check_call() or record_sequence()
if refusal then
  return refusal
end
for k = 3, #KEYS, 2 do
  local id, silence = unpack_at('<dd', ARGV[4], 8 * k - 23)
  local name, numbers = format('%.0f', id), string.sub(redis.call('GET', KEYS[k]) or '', 2)
  local score = tonumber(redis.call('ZSCORE', KEYS[2], name))
  if silence < 0 then
    redis.call('ZADD', KEYS[2], format('%.0f', TIME), name)
    redis.call('PEXPIRE', KEYS[2], SEQUENCE_KEY_TTL_MS)
    redis.call('PSETEX', KEYS[k], SEQUENCE_KEY_TTL_MS, '\1' .. numbers)
  elseif silence == 0 or score and score > 0 and score <= TIME - silence then
    redis.call('DEL', KEYS[k + 1])
    redis.call('ZREM', KEYS[2], name)
    redis.call('PSETEX', KEYS[k], REMOVED_TTL_MS, '\0' .. numbers)
  end
end
return 'K' .. pack('<d', now)
