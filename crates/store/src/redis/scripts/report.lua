-- Lists and reads the usage counts of usage.lua, so that the daemon can report them to the Raft log, and then
-- marks or deletes them. Must match `store::usage`. Concatenated after sequence.lua and core.lua.
--
-- KEYS[2]    the set of unreported counts
-- KEYS[3]    the set of those that the member has copied. One that has changed since is in both.
-- KEYS[4]    the latest end of a window whose counts were dropped, in decimal
-- KEYS[5..]  counts, and for `drop` then their buckets
-- ARGV[4]    '<Bd': the step, and its number
--
-- step         number               answer after K
-- 0  list      the most buckets     '<d': how long the oldest of the others is unreported; the buckets.
--                                   ARGV[4] goes on with '<d': how many to skip.
-- 1  read                           for each count '<dI4': its total, and the length of the label after it
-- 2  confirm   the age of the read  none. ARGV[4] goes on with '<c16d' for each count: its bucket and total.
-- 3  find      the keys to look at  as words: the next cursor of SCAN, the value of KEYS[4], and the buckets
--                                   as their keys spell them. None if SCAN is refused. ARGV[4] goes on with a
--                                   cursor and the keys' prefix.
-- 4  uncopied                       like `list`, of KEYS[2] alone
-- 5  copied                         like `confirm`
-- 6  drop      for KEYS[4], or 0    like `confirm`. With 0 the counts stay, and with -1 KEYS[4] does.
-- 7  erase                          '<d': now. Else like `confirm`, but the counts go whatever their totals.
local LIST, READ, CONFIRM, FIND, UNCOPIED, DROP, ERASE = 0, 1, 2, 3, 4, 6, 7
local ID_CHARS = 22
local SET_TTL_MS, REPORT_WITHIN_MS = '3456000000', '604800000'
local refusal = check_call() or record_sequence()
if refusal then
  return refusal
end
local step, number, offset = unpack_at('<Bd', ARGV[4])
local answer = { 'K' }

if step == FIND then
  local cursor, prefix = string.match(ARGV[4], '(%d+) (.*)', offset)
  local pattern = string.gsub(prefix, '[%[%]*?\\]', '\\%0') .. string.rep('?', ID_CHARS) .. 'u'
  local found = redis.pcall('SCAN', cursor, 'MATCH', pattern, 'COUNT', string.format('%d', number))
  if not found.err then
    answer[2], answer[3] = found[1], redis.call('GET', KEYS[4]) or '0'
    for i, key in ipairs(found[2]) do
      answer[i + 3] = string.sub(key, #prefix + 1, -2)
    end
  end
  return table.concat(answer, ' ')
end

-- The score of the bucket at `rank` in the sorted `set`: the millisecond since which its count has waited
-- there.
---@param set string
---@param rank string
---@return string?
local function score_at(set, rank)
  return redis.call('ZRANGE', set, rank, rank, 'WITHSCORES')[2]
end

if step == LIST or step == UNCOPIED then
  local set, others_since = KEYS[2], nil
  if step == LIST and redis.call('EXISTS', KEYS[3]) == 1 then
    set, others_since = KEYS[3], score_at(KEYS[2], '0')
  end
  local skipped = unpack_at('<d', ARGV[4], offset)
  local most = string.format('%d', skipped + number)
  local oldest = redis.call('ZRANGE', set, string.format('%d', skipped), most)
  -- Reading a score costs more than reading its bucket, so only one score is read.
  local since = min(tonumber(score_at(set, most)) or EXACT_MAX, tonumber(others_since) or EXACT_MAX)
  local backlog = since < EXACT_MAX and max(now - since * 1000 + 1000, 1) or 0
  return 'K' .. pack('<d', backlog) .. table.concat(oldest, '', 1, min(#oldest, number))
end

local counts = step == DROP and (#KEYS - 4) / 2 or #KEYS - 4
local values = redis.call('MGET', unpack(KEYS, 5, 4 + counts))

if step == READ then
  for i, value in ipairs(values) do
    local label = value and string.sub(value, 9) or ''
    answer[2 * i] = pack('<dI4', value and unpack_at('<d', value) or 0, #label)
    answer[2 * i + 1] = label
  end
  return table.concat(answer)
end

-- The counts' buckets, and whether each count's total has changed since the daemon read it.
local buckets, has_changed = {}, {}
for i, value in ipairs(values) do
  local total
  buckets[i], total, offset = unpack_at('<c16d', ARGV[4], offset)
  has_changed[i] = value and unpack_at('<d', value) ~= total
end

if step == ERASE then
  redis.call('DEL', unpack(KEYS, 5))
  redis.call('ZREM', KEYS[2], unpack(buckets))
  redis.call('ZREM', KEYS[3], unpack(buckets))
  return 'K' .. pack('<d', now)
end
if step == DROP then
  local gone, has_dropped = {}, false
  for i, value in ipairs(values) do
    if not has_changed[i] then
      gone[#gone + 1] = KEYS[4 + counts + i]
      if value and number ~= 0 then
        gone[#gone + 1], has_dropped = KEYS[4 + i], number > 0
      end
    end
  end
  -- Delete first: a Redis that is out of memory refuses only a script's first write, and lets deletions pass.
  if #gone > 0 then
    redis.call('DEL', unpack(gone))
  end
  if has_dropped then
    local latest = max(number, tonumber(redis.call('GET', KEYS[4])) or 0)
    redis.call('PSETEX', KEYS[4], REPORT_WITHIN_MS, string.format('%.0f', latest))
  end
  return 'K'
end

-- `number` is how long before this call was sent the daemon read the counts. Count back from the sending, not
-- from now: if the call runs late, changes since the read must not seem reported.
local sent_at = unpack_at('<d', ARGV[2])
local read_at = string.format('%.0f', (sent_at - number) / 1000)
if step ~= CONFIRM then
  -- Use the time of the oldest unreported count: no copied count has waited longer.
  local since, scored = score_at(KEYS[2], '0') or read_at, {}
  for i, bucket in ipairs(buckets) do
    scored[2 * i - 1], scored[2 * i] = since, bucket
  end
  redis.call('ZADD', KEYS[3], 'NX', unpack(scored))
  redis.call('PEXPIRE', KEYS[3], SET_TTL_MS)
end
local same, stale = {}, {}
for i, bucket in ipairs(buckets) do
  if has_changed[i] then
    stale[#stale + 1] = read_at
    stale[#stale + 1] = bucket
  else
    same[#same + 1] = bucket
  end
end
if #same > 0 then
  redis.call('ZREM', KEYS[2], unpack(same))
end
if #stale > 0 then
  redis.call('ZADD', KEYS[2], unpack(stale))
  redis.call('PEXPIRE', KEYS[2], SET_TTL_MS)
end
if step == CONFIRM and redis.call('EXISTS', KEYS[3]) == 1 then
  redis.call('ZREM', KEYS[3], unpack(buckets))
end
return 'K'
