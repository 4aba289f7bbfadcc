-- Updates a replica's time on the *unbilled list*, which shows when each further daemon of the region last
-- had no uncharged usage. The list's TTL is that of unreported usage.
--
-- KEYS[1]  the unbilled list: a sorted set
-- ARGV     the replica's id, and the time
-- Answer   K
redis.call('ZADD', KEYS[1], ARGV[2], ARGV[1])
redis.call('PEXPIRE', KEYS[1], '3456000000')
return 'K'
