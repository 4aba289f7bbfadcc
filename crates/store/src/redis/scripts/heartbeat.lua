-- Checks that the daemon still owns the session, and reads the clock. Follows meta.lua.
--
-- KEYS[1]  the meta key (see attach.lua)
-- KEYS[2]  under placement by customer: the barrier (see placement.lua)
-- ARGV[1]  16 bytes: session and dataset. A replica sends session 0, and only reads.
-- ARGV[2]  '<dd': the meta key's new TTL in microseconds (0: only read); the confirmed `written_at`
-- ARGV[3]  1: marks the dataset as full (see attach.lua)
-- ARGV[4]  the clock checkpoint (see checkpoint.rs); if empty, the stored one stays
-- Answer   F if fenced; B if writes were lost; otherwise K, '<dBdd': time, the dataset's mark,
--          `written_at` before and after
local meta, in_place_of_barrier = unpack(redis.call('MGET', unpack(KEYS)))
if KEYS[2] and (in_place_of_barrier or redis.call('EXISTS', KEYS[2]) == 0) then
  return 'F'
end
local from = struct.unpack('<d', ARGV[1]) == 0 and 9 or 1
if not meta or string.sub(meta, from, 16) ~= string.sub(ARGV[1], from) then
  return 'F'
end
local ttl, confirmed = struct.unpack('<dd', ARGV[2])
local session, dataset_id, start, before, mark, offset = struct.unpack('<ddddB', meta)
if before < confirmed then
  return 'B'
end
if ARGV[3] == '1' then
  mark = 1
end
if ttl == 0 then
  return 'K' .. struct.pack('<dBdd', TIME, mark, before, before)
end
local new = struct.pack('<ddddB', session, dataset_id, start, before, mark)
  .. string.sub(meta, offset, CHECKPOINT_AT - 1) .. ARGV[4] .. string.sub(meta, CHECKPOINT_AT + #ARGV[4])
local written = write_meta(new, ttl)
if KEYS[2] then
  redis.call('PEXPIRE', KEYS[2], string.format('%.0f', ttl / 1000))
end
return 'K' .. struct.pack('<dB', TIME, mark) .. written
