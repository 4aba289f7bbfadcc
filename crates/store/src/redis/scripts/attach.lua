-- Claims a shard's buckets for a daemon, and decides whether their data can still be trusted. Concatenated
-- after placement.lua.
--
-- The *meta key* records which daemon owns the buckets. A *dataset* is the store's data since it was last
-- empty, and a *session* is one daemon's exclusive use of it. The *mark* says whether absent buckets count as
-- full.
--
-- KEYS[1]  the meta key. Its value is '<ddddB': session, dataset, dataset start, `written_at` (see
--          meta.lua), mark; 40 bytes run id; 40 bytes replication id. Up to three parts
--          follow: the clock checkpoint, the gate (see publish.lua) and the liveness (see renew.lua).
--          The mark is 1 if nothing was spent before the dataset, so that absent buckets are full, and
--          otherwise 2.
-- KEYS[2]  on a Redis Cluster: the meta key under placement by customer
-- ARGV[1]  '<ddd': the daemon's last session (0: none); a new session and dataset, to use if needed
-- ARGV[2]  this server's run id, 40 bytes
-- ARGV[3]  this server's replication id, 40 bytes
-- ARGV[4]  1: a changed replication id alone does not indicate a failover
-- ARGV[5]  1: the daemon knows that data was lost
-- ARGV[6]  1: the daemon was ousted, and yields to an owner that is alive
-- ARGV[7]  '<ddd', in microseconds: the age up to which a heartbeat shows a live owner; the meta key's TTL;
--          the delay before a new dataset starts
-- ARGV[8]  1: the daemon may not start a new dataset
-- ARGV[9]  1: a new dataset is placed by customer
-- Answer   a letter; '<ddddBB': time, session, dataset, dataset start, mark, 1 if it is placed by customer;
--          after R those parts
--          R: a new session that keeps the buckets
--          L: a new session without data
--          H: another daemon holds the buckets, and nothing changed
--          N: there is no data to keep, and nothing changed
local last_session, session, dataset_id = struct.unpack('<ddd', ARGV[1])
local alive_within, ttl, grace = struct.unpack('<ddd', ARGV[7])
local answer, start, mark, tail = 'L', TIME + grace, 2, ''
local meta, is_by_customer = find_meta(KEYS[1], KEYS[2])

if meta and ARGV[5] ~= '1' then
  local old_session, old_dataset_id, old_start, last_heartbeat, old_mark, offset =
    struct.unpack('<ddddB', meta)
  local run_id, replication =
    string.sub(meta, offset, offset + 39), string.sub(meta, offset + 40, offset + 79)
  local is_same_server = run_id == ARGV[2] and (replication == ARGV[3] or ARGV[4] == '1')
  -- A daemon's own last session is not kept: it has ended, and may have left calls that nobody resends.
  if is_same_server and old_session ~= last_session then
    if ARGV[6] == '1' and math.abs(TIME - last_heartbeat) < alive_within then
      return 'H' .. struct.pack('<ddddBB', TIME, old_session, old_dataset_id, old_start, old_mark, 0)
    end
    answer = 'R'
    dataset_id, start, tail = old_dataset_id, old_start, string.sub(meta, offset + 80)
    mark = old_mark == 1 and 1 or mark
  end
end
if answer == 'L' then
  if ARGV[8] == '1' then
    return 'N' .. struct.pack('<ddddBB', TIME, session, dataset_id, start, mark, 0)
  end
  is_by_customer = ARGV[9] == '1'
end
local new = struct.pack('<ddddB', session, dataset_id, start, TIME, mark) .. ARGV[2] .. ARGV[3] .. tail
local ttl_ms = string.format('%.0f', ttl / 1000)
redis.call('SET', KEYS[is_by_customer and 2 or 1], new, 'PX', ttl_ms)
if is_by_customer then
  redis.call('DEL', KEYS[1])
  redis.call('ZADD', KEYS[1], '0', 'this data needs Quorate 0.6.0 or newer')
  redis.call('PEXPIRE', KEYS[1], ttl_ms)
elseif KEYS[2] then
  redis.call('DEL', KEYS[2])
end
local placement = is_by_customer and 1 or 0
return answer .. struct.pack('<ddddBB', TIME, session, dataset_id, start, mark, placement) .. tail
