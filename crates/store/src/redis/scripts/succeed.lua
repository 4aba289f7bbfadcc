-- Lets a restarted daemon (a new *session*) continue the sequence numbers of its predecessor, which has
-- stopped cleanly. When this call is resent after a failover, it also claims the buckets for the new session,
-- as attach.lua did. Concatenated after core.lua and meta.lua.
--
-- KEYS[2]  the term (see recovery.lua)
-- ARGV[4]  '<ddd': the former session, the new one, and the TTL of both keys in microseconds
-- Answer   F if another session has come between the two. Otherwise K, '<d': now.
local term_record, new = redis.call('GET', KEYS[2]) or '', string.sub(ARGV[4], 9, 16)
local refusal = check_call() or string.sub(term_record, 1, 8) ~= string.sub(ARGV[4], 1, 8) and 'F'
  or record_sequence()
if refusal then
  return refusal
end
local ttl = unpack_at('<d', ARGV[4], 17)
write_meta(with_bytes(meta, 1, new), ttl)
redis.call('PSETEX', KEYS[2], format('%.0f', ttl / 1000), with_bytes(term_record, 1, new))
return 'K' .. pack('<d', now)
