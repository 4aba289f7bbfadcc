-- Removes a replica from the unbilled list (see unbilled_update.lua), or marks it as stopped. Concatenated
-- after core.lua.
--
-- The call has a sequence number, so that it survives a failover. An entry that came back would look like a
-- replica that has died with uncharged usage.
--
-- KEYS[2]  the key of unbilled_update.lua
-- ARGV[4]  the replica's id
-- ARGV[5]  the score with which its entry stays for the member to see. Without one, the entry goes.
-- Answer   K, '<d': now
local refusal = check_call(true) or record_sequence()
if refusal then
  return refusal
end
if ARGV[5] then
  redis.call('ZADD', KEYS[2], ARGV[5], ARGV[4])
  redis.call('PEXPIRE', KEYS[2], '3456000000')
else
  redis.call('ZREM', KEYS[2], ARGV[4])
end
return 'K' .. pack('<d', now)
