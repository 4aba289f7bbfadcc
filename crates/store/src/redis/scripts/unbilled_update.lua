-- Updates a replica's time on the unbilled list. The list lasts as long as unreported usage.
--
-- KEYS[1]  the unbilled list: a sorted set
-- ARGV     the replica's id, and the time
-- Answer   K
redis.call('ZADD', KEYS[1], ARGV[2], ARGV[1])
redis.call('PEXPIRE', KEYS[1], '3456000000')
return 'K'
