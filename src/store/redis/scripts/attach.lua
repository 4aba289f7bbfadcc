-- Claims a shard's buckets for a daemon, and decides whether their data can still be trusted.
--
-- KEYS[1]  the meta key. Its value is '<ddddB': session, dataset, dataset start, `written_at` (see
--          meta.lua), mark; 40 bytes run id; 40 bytes replication id. Up to three parts
--          follow: the clock checkpoint, the gate (see publish.lua) and the liveness (see renew.lua).
--          The mark is 1 if nothing was spent before the dataset, so that absent buckets are full, and
--          otherwise 2.
-- ARGV[1]  '<ddd': the daemon's session (0: none yet); a new session and dataset, to use if needed
-- ARGV[2]  this server's run id, 40 bytes
-- ARGV[3]  this server's replication id, 40 bytes
-- ARGV[4]  1: a changed replication id alone does not indicate a failover
-- ARGV[5]  1: the daemon knows that data was lost
-- ARGV[6]  1: the daemon was ousted, and yields to an owner that is alive
-- ARGV[7]  '<ddd', in microseconds: the age up to which a heartbeat shows a live owner; the meta key's TTL;
--          the delay before a new dataset starts
-- ARGV[8]  1: the daemon may not start a new dataset
-- Answer   a letter; '<ddddB': time, session, dataset, dataset start, mark; after A or R those parts
--          A: the daemon's session continues
--          R: a new session that keeps the buckets
--          L: a new session without data
--          H: another daemon holds the buckets, and nothing changed
--          N: there is no data to keep, and nothing changed
local current_session, session, dataset_id = struct.unpack('<ddd', ARGV[1])
local alive_within, ttl, grace = struct.unpack('<ddd', ARGV[7])
local answer, start, written_at, mark, tail = 'L', TIME + grace, TIME, 2, ''
local meta = redis.call('GET', KEYS[1])

if meta and ARGV[5] ~= '1' then
  local old_session, old_dataset_id, old_start, last_heartbeat, old_mark, offset =
    struct.unpack('<ddddB', meta)
  local run_id, replication =
    string.sub(meta, offset, offset + 39), string.sub(meta, offset + 40, offset + 79)
  if run_id == ARGV[2] and (replication == ARGV[3] or ARGV[4] == '1') then
    if old_session == current_session then
      -- The next heartbeat must still see if writes were lost.
      answer, session, written_at = 'A', old_session, last_heartbeat
    elseif ARGV[6] == '1' and math.abs(TIME - last_heartbeat) < alive_within then
      return 'H' .. struct.pack('<ddddB', TIME, old_session, old_dataset_id, old_start, old_mark)
    else
      answer = 'R'
    end
    dataset_id, start, tail = old_dataset_id, old_start, string.sub(meta, offset + 80)
    mark = old_mark == 1 and 1 or mark
  end
end
if answer == 'L' and ARGV[8] == '1' then
  return 'N' .. struct.pack('<ddddB', TIME, session, dataset_id, start, mark)
end
local new = struct.pack('<ddddB', session, dataset_id, start, written_at, mark) .. ARGV[2] .. ARGV[3] .. tail
redis.call('SET', KEYS[1], new, 'PX', string.format('%.0f', ttl / 1000))
return answer .. struct.pack('<ddddB', TIME, session, dataset_id, start, mark) .. tail
