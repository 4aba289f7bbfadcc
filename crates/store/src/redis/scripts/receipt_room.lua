-- Reports how much capacity (*room*) a shard's records of idempotency ids (*receipts*) use, and changes
-- nothing. Concatenated after tally.lua.
--
-- KEYS[2]  the tally
-- Answer   K, '<d': the room
return check_call(true) or ('K' .. pack('<d', load_tally(redis.call('GET', KEYS[2])).room))
