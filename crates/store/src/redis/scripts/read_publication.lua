-- Reads what the region's main daemon (its *member*) has last published for its replicas, and changes
-- nothing. See publish.lua. Concatenated after core.lua and meta.lua.
--
-- KEYS[2..3]  the member's mailbox and the bulletin
-- Answer      K, 'B': 1 if the member has mail; if there is one, the gate (see publish.lua); the bulletin
local refusal = check_call(true)
if refusal then
  return refusal
end
local gate = string.sub(meta, GATE_AT, LIVENESS_AT - 1)
if gate == NO_GATE then
  gate = ''
end
local bulletin = gate ~= '' and redis.call('GET', KEYS[3]) or ''
return 'K' .. pack('B', redis.call('EXISTS', KEYS[2])) .. gate .. bulletin
