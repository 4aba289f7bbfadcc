-- Removes what sign.lua has noted. Follows core.lua. It is numbered, because an entry that came back after a
-- failover would stand for a replica that has gone with usage.
--
-- KEYS[2]  the key of sign.lua
-- ARGV[4]  the replica's id
-- Answer   K, '<d': now
local refusal = enter(true) or take_turn()
if refusal then
  return refusal
end
redis.call('ZREM', KEYS[2], ARGV[4])
return 'K' .. pack('<d', now)
