-- Renews the region's *liveness* (the shared deadline of its leases) in the meta key, which attach.lua
-- describes. Concatenated after core.lua and meta.lua.
--
-- The liveness follows the gate. It is '<ddd': the incarnation, the deadline of its leases, and the first
-- incarnation whose leases have their kept parts (0 or missing: none).
--
-- ARGV[4]  the new liveness; if empty, the stored one stays
-- ARGV[5]  '<d': the meta key's TTL in microseconds
-- ARGV[6]  the clock checkpoint
-- Answer   K, '<d': now
local refusal = check_call() or record_sequence()
if refusal then
  return refusal
end
local liveness = ARGV[4] ~= '' and ARGV[4] or string.sub(meta, LIVENESS_AT)
local gate = string.sub(meta, GATE_AT, LIVENESS_AT - 1)
write_meta(with_tail(meta, ARGV[6], gate, liveness), (unpack_at('<d', ARGV[5])))
return 'K' .. pack('<d', now)
