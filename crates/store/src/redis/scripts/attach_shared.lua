-- Replaces attach.lua for standalone daemons, which all use the buckets together, under one fixed session.
-- They hold no leases, so none needs to fence another. Whatever Redis holds is taken as it is, and absent
-- buckets are full. Buckets are assigned to shards by their own ids.
--
-- Keys, arguments and answer are those of attach.lua. The answer is always L, which rereads the clock.
local _, ttl = struct.unpack('<dd', ARGV[7])
local session, dataset_id, start, mark = 1, 1, 0, 1
local meta = struct.pack('<ddddB', session, dataset_id, start, TIME, mark) .. ARGV[2] .. ARGV[3]
redis.call('SET', KEYS[1], meta, 'PX', string.format('%.0f', ttl / 1000))
return 'L' .. struct.pack('<ddddBB', TIME, session, dataset_id, start, mark, 0)
