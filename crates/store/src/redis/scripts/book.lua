-- Stores a part of the customers for replicas. Follows core.lua.
--
-- KEYS[2]  the part
-- ARGV[4]  its content; empty removes it
-- ARGV[5]  its TTL in milliseconds
-- Answer   K
local refusal = enter()
if refusal then
  return refusal
end
if ARGV[4] == '' then
  redis.call('DEL', KEYS[2])
else
  redis.call('PSETEX', KEYS[2], ARGV[5], ARGV[4])
end
return 'K'
