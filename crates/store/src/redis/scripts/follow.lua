-- Reads the meta key, which records who owns the buckets, without claiming them. Concatenated after
-- placement.lua.
--
-- KEYS    those of attach.lua. publish.lua describes the rest of the meta key.
-- Answer  F if there is none; otherwise K, '<dB': time, 1 if the dataset is placed by customer; the meta
--         key's value
local meta, is_by_customer = find_meta(KEYS[1], KEYS[2])
return meta and 'K' .. struct.pack('<dB', TIME, is_by_customer and 1 or 0) .. meta or 'F'
