-- Hands the counts of usage.lua to the lease loop. Follows core.lua.
--
-- KEYS[2]    the set of unreported counts
-- KEYS[3..]  counts
-- ARGV[4]    '<Bd': the step, and its number
--
-- step        number               answer after K
-- 0  list     the most buckets     '<d': how long the oldest of the others is unreported; the buckets.
--                                  ARGV[4] goes on with '<d': how many to skip.
-- 1  read                          for each count '<dI4': its total, and the length of the label that follows
-- 2  confirm  the age of the read  none. ARGV[4] goes on with '<c16d' for each count: its bucket and total.
-- 3  find     the keys to look at  as words: the next cursor of SCAN, and the buckets as their keys spell
--                                  them. None if SCAN is refused. ARGV[4] goes on with a cursor and the keys'
--                                  prefix.
local LIST, READ, FIND = 0, 1, 3
local ID_CHARS = 22
local refusal = enter()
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
    answer[2] = found[1]
    for i, key in ipairs(found[2]) do
      answer[i + 2] = string.sub(key, #prefix + 1, -2)
    end
  end
  return table.concat(answer, ' ')
end

if step == LIST then
  local skipped = unpack_at('<d', ARGV[4], offset)
  local most = string.format('%d', skipped + number)
  local oldest = redis.call('ZRANGE', KEYS[2], string.format('%d', skipped), most)
  -- A score costs more than its bucket, so only one is read.
  local next_since = tonumber(redis.call('ZRANGE', KEYS[2], most, most, 'WITHSCORES')[2])
  local backlog = next_since and math.max(now - next_since * 1000 + 1000, 0) or 0
  return 'K' .. pack('<d', backlog) .. table.concat(oldest, '', 1, math.min(#oldest, number))
end

local confirmed, stale = {}, {}
local read_at = string.format('%.0f', (now - number) / 1000)
for _, value in ipairs(redis.call('MGET', unpack(KEYS, 3))) do
  local total = value and unpack_at('<d', value) or 0
  if step == READ then
    local label = value and string.sub(value, 9) or ''
    answer[#answer + 1] = pack('<dI4', total, #label)
    answer[#answer + 1] = label
  else
    local bucket, reported
    bucket, reported, offset = unpack_at('<c16d', ARGV[4], offset)
    if value and total ~= reported then
      stale[#stale + 1] = read_at
      stale[#stale + 1] = bucket
    else
      confirmed[#confirmed + 1] = bucket
    end
  end
end
if #confirmed > 0 then
  redis.call('ZREM', KEYS[2], unpack(confirmed))
end
if #stale > 0 then
  redis.call('ZADD', KEYS[2], 'XX', unpack(stale))
end
return table.concat(answer)
