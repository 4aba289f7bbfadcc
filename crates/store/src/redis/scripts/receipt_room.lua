-- Reports the room that a shard's receipts take, and changes nothing. Follows tally.lua.
--
-- KEYS[2]  the tally
-- Answer   K, '<d': the room
return check_call(true) or ('K' .. pack('<d', load_tally(redis.call('GET', KEYS[2])).room))
