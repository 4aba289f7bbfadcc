-- Hands the counts of usage.lua to the lease loop. Follows core.lua.
--
-- KEYS[2]    the set of unreported counts
-- KEYS[3..]  counts
-- ARGV[4]    '<Bd': the step, and its number
--
-- step        number               answer after K
-- 0  list     the most buckets     '<d': how long the oldest of the others is unreported; the buckets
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
  local oldest = redis.call('ZRANGE', KEYS[2], 0, string.format('%d', number), 'WITHSCORES')
  local next_since = tonumber(oldest[2 * number + 2])
  answer[2] = pack('<d', next_since and math.max(now - next_since * 1000 + 1000, 0) or 0)
  for i = 1, math.min(#oldest, 2 * number), 2 do
    answer[#answer + 1] = oldest[i]
  end
  return table.concat(answer)
end

for _, value in ipairs(redis.call('MGET', unpack(KEYS, 3))) do
  local total = value and unpack_at('<d', value) or 0
  if step == READ then
    local label = value and string.sub(value, 9) or ''
    answer[#answer + 1] = pack('<dI4', total, #label) .. label
  else
    local bucket, reported
    bucket, reported, offset = unpack_at('<c16d', ARGV[4], offset)
    if value and total ~= reported then
      redis.call('ZADD', KEYS[2], 'XX', string.format('%.0f', (now - number) / 1000), bucket)
    else
      redis.call('ZREM', KEYS[2], bucket)
    end
  end
end
return table.concat(answer)
