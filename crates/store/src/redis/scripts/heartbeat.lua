-- A daemon's heartbeat. Checks that the daemon still owns the buckets and that the server has lost none of
-- its calls, and reads the clock. Concatenated after sequence.lua and meta.lua. attach.lua explains the meta
-- key, sessions and datasets.
--
-- KEYS[1]  the meta key (see attach.lua)
-- KEYS[2]  the term (see recovery.lua)
-- KEYS[3]  the membership (see membership.lua)
-- KEYS[4]  a key that never exists, so that a Cluster refuses the call for as long as its slot migrates
-- KEYS[5]  under placement by customer: the barrier (see placement.lua)
-- ARGV[1]  16 bytes: session and dataset. A replica sends session 0, and only reads.
-- ARGV[2]  '<dd': the meta key's new TTL in microseconds (0: only read); the silence after which a replica
--          is listed (0: never). Then the sequence number.
-- ARGV[3]  1: marks the dataset as full (see attach.lua)
-- ARGV[4]  the clock checkpoint (see checkpoint.rs); if empty, the stored one stays
-- Answer   F, B or D (see core.lua); otherwise K, '<dBd': time, the dataset's mark, `written_at` as it was;
--          '<dd' for up to 64 replicas that need the member: the id, and the score in the membership
local meta, in_place_of_barrier = unpack(redis.call('MGET', KEYS[1], KEYS[5] or KEYS[1]))
if KEYS[5] and (in_place_of_barrier or redis.call('EXISTS', KEYS[5]) == 0) then
  return 'F'
end
local from = struct.unpack('<d', ARGV[1]) == 0 and 9 or 1
if not meta or string.sub(meta, from, 16) ~= string.sub(ARGV[1], from) then
  return 'F'
end
local refusal = record_sequence()
if refusal then
  return refusal
end
local ttl, silence = struct.unpack('<dd', ARGV[2])
local mark = ARGV[3] == '1' and '\1' or string.sub(meta, MARK_AT, MARK_AT)
if ttl > 0 then
  write_meta(with_bytes(with_bytes(meta, MARK_AT, mark), CHECKPOINT_AT, ARGV[4]), ttl)
  for k = 2, #KEYS, 3 do -- the term and the barrier last as long
    redis.call('PEXPIRE', KEYS[k], string.format('%.0f', ttl / 1000))
  end
end
local answer = { 'K', struct.pack('<dc1d', TIME, mark, written_at(meta)) }
if numbers_key then
  local most = string.format('%.0f', silence > 0 and TIME - silence or 0)
  local listed = redis.call('ZRANGEBYSCORE', KEYS[3], '-inf', most, 'WITHSCORES', 'LIMIT', '0', '64')
  for i, number in ipairs(listed) do
    answer[i + 2] = struct.pack('<d', number)
  end
end
return table.concat(answer)
