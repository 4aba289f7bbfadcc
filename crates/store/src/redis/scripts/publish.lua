-- Publishes the policies for a region's further daemons (*replicas*). Concatenated after core.lua and
-- meta.lua.
--
-- An *edition* is a numbered version of the policies, and the *bulletin* is news that changes more often. The
-- *gate* says which editions replicas may use, and until when.
--
-- The gate follows the clock checkpoint in the meta key. It is '<dddd': the numbers of the oldest and the
-- newest edition that replicas may use, the time of this call, and the time until which they may spend.
--
-- KEYS[2..3]  the edition and the bulletin
-- ARGV[4]     '<ddd': oldest, newest, and how long replicas may spend. Empty removes the gate.
-- ARGV[5]     the clock checkpoint
-- ARGV[6]     the TTL of all keys, in milliseconds
-- ARGV[7..8]  the edition (empty: unchanged) and the bulletin. Without them, the shard keeps neither.
-- Answer      K, '<d': now
local refusal = check_call() or record_sequence()
if refusal then
  return refusal
end
local gate = ''
if ARGV[4] ~= '' then
  local oldest, newest, lasts = unpack_at('<ddd', ARGV[4])
  local is_first = #meta < GATE_AT or string.sub(meta, GATE_AT, LIVENESS_AT - 1) == NO_GATE
  if is_first and TIME < now - TOLERANCE then
    -- A replica that connected before the first gate trusts Redis' clock, so wait until that has caught up
    -- after its step back.
    return 'C'
  end
  if #meta >= GATE_AT then
    local stored_oldest, stored_newest = unpack_at('<dd', meta, GATE_AT)
    if newest < stored_newest then
      return 'T'
    end
    oldest = max(oldest, stored_oldest)
  end
  gate = pack('<dddd', oldest, newest, now, min(now + lasts, EXACT_MAX))
  if ARGV[8] then
    if ARGV[7] ~= '' then
      redis.call('PSETEX', KEYS[2], ARGV[6], ARGV[7])
    elseif redis.call('PEXPIRE', KEYS[2], ARGV[6]) == 0 then
      return 'T'
    end
    redis.call('PSETEX', KEYS[3], ARGV[6], ARGV[8])
  end
end
if not ARGV[8] then
  redis.call('DEL', KEYS[2], KEYS[3])
end
redis.call('PSETEX', KEYS[1], ARGV[6], with_tail(meta, ARGV[5], gate, string.sub(meta, LIVENESS_AT)))
return 'K' .. pack('<d', now)
