-- Stores a value that the region's main daemon leaves for other daemons, such as a part of the customer
-- table. Concatenated after core.lua.
--
-- KEYS[2]  its key
-- ARGV[4]  its content; empty removes it
-- ARGV[5]  its TTL in milliseconds
-- Answer   K, '<d': now
local refusal = check_call() or record_sequence()
if refusal then
  return refusal
end
if ARGV[4] == '' then
  redis.call('DEL', KEYS[2])
else
  redis.call('PSETEX', KEYS[2], ARGV[5], ARGV[4])
end
return 'K' .. pack('<d', now)
