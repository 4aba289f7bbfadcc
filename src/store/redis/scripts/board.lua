-- Reads the member's last publication, and changes nothing. Follows core.lua and meta.lua.
--
-- KEYS[2..3]  the member's mailbox and the bulletin
-- Answer      K, 'B': 1 if the member has mail; if there is one, the fence (see publish.lua); the bulletin
local refusal = enter(true)
if refusal then
  return refusal
end
local fence = string.sub(meta, FENCE_AT, LIVENESS_AT - 1)
if fence == NO_FENCE then
  fence = ''
end
local bulletin = fence ~= '' and redis.call('GET', KEYS[3]) or ''
return 'K' .. pack('B', redis.call('EXISTS', KEYS[2])) .. fence .. bulletin
