-- Tries the commands of a decision on two scratch keys, which share a slot only if they have a hash tag.
--
-- Answer  K, 'B': 1 if a script may count the keys
redis.call('MGET', unpack(KEYS))
redis.call('PSETEX', KEYS[1], '1', struct.pack('<d', TIME))
redis.pcall('DEL', KEYS[1])
return 'K' .. struct.pack('B', type(redis.pcall('DBSIZE')) == 'number' and 1 or 0)
