-- Reads or writes the record that says to which data folder (installation) this Redis belongs. See
-- store/installation.rs. Concatenated after placement.lua.
--
-- KEYS     the record, and then those of attach.lua
-- ARGV[1]  the step
-- ARGV[2]  what the step expects
-- ARGV[3]  the new record
-- ARGV[4]  its TTL in milliseconds
--
-- step     expects                          answer
-- read                                      K, '<dddd': time, session, dataset and `written_at` (all but
--                                           the time are 0 without a meta key); the record
-- replace  the record; empty for none       K, or F if it differs
-- renew    '<d': the meta key's session     K, or F if it differs
local meta, record = find_meta(KEYS[2], KEYS[3]), redis.call('GET', KEYS[1]) or ''
if ARGV[1] == 'read' then
  local session, dataset_id, _, written_at = struct.unpack('<dddd', meta or string.rep('\0', 32))
  return 'K' .. struct.pack('<dddd', TIME, session, dataset_id, written_at) .. record
end
local found = ARGV[1] == 'replace' and record or string.sub(meta or '', 1, 8)
if found ~= ARGV[2] then
  return 'F'
end
redis.call('PSETEX', KEYS[1], ARGV[4], ARGV[3])
return 'K'
