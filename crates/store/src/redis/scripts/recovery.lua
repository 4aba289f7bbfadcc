-- The steps of a *recovery*, in which the region's main daemon (its *member*) resends the calls that this
-- server has lost. Concatenated after meta.lua and membership.lua.
--
-- The region's further daemons (*replicas*) *deposit* their missing calls here for the member. Each recovery
-- has a rising number, its *term*.
--
-- While a recovery is open, the meta key names no server: its run id is a question mark and the term. So
-- replicas charge nothing, and a daemon that starts presumes the data lost.
--
-- KEYS[2]  '<dd': the session that runs recoveries, and the term of the last recovery
-- KEYS[3]  the membership (see membership.lua)
-- KEYS[4]  the member's numbers
-- KEYS[5]  the replicas' deposits: a list
-- KEYS[6]  the calls that a member leaves when it stops
-- KEYS[7]  the member's mailbox
-- KEYS[8..]  the numbers of the stopped replicas whose calls the member holds
-- ARGV[1]  16 bytes: session and dataset
-- ARGV[2]  '<dd': the meta key's TTL in microseconds, and the highest term that the member knows. Then '<d'
--          for each session whose calls it has.
-- ARGV[3]  the step
-- Answer   F if none of those sessions is there, and B if the recovery is not open. Otherwise K, '<dd': the
--          time and the term.
--
-- step     does                                     further answer
-- begin    numbers a new session's calls from 0, unless succeed.lua has come first
-- open     opens a recovery with a higher term      '<d': the server's session; '<d': how many ids follow;
--                                                   those of the replicas that may have written; for KEYS[4]
--                                                   and KEYS[8..] each '<I4': a length, and the numbers
-- collect  takes some deposits                      for each '<I4': its length, and the deposit
-- close    names the server in ARGV[4], and with ARGV[5] marks the dataset as full
local COLLECTED_MAX = 4194304

---@param value string|false begins with a session
---@return boolean
local function is_own_session(value)
  return value and string.find(ARGV[2], string.sub(value, 1, 8), 17, true) ~= nil
end

local meta, term_record = unpack(redis.call('MGET', KEYS[1], KEYS[2]))
local step = ARGV[3]
if not is_own_session(meta) or string.sub(meta, 9, 16) ~= string.sub(ARGV[1], 9)
  or not is_own_session(term_record) and step ~= 'begin'
then
  return 'F'
end
local ttl, known_term = struct.unpack('<dd', ARGV[2])
local term = term_record and struct.unpack('<d', term_record, 9) or 0
local answer = {}

if step == 'begin' then
  if not is_own_session(term_record) then
    redis.call('SET', KEYS[2], string.sub(ARGV[1], 1, 8) .. struct.pack('<d', term))
    redis.call('DEL', KEYS[4])
  end
  redis.call('DEL', KEYS[6])
elseif step == 'open' then
  -- Using the time puts the term above that of any recovery that this server has never heard of.
  term = math.max(term + 1, known_term + 1, TIME)
  redis.call('SET', KEYS[2], with_bytes(term_record, 9, struct.pack('<d', term)))
  redis.call('DEL', KEYS[5])
  -- Reset `written_at`, which was on the former server's clock.
  meta = with_bytes(meta, WRITTEN_AT, struct.pack('<d', 0))
  meta = with_bytes(meta, SERVER_AT, string.format('?%039.0f', term))
  local membership = redis.call('ZRANGE', KEYS[3], '0', '-1', 'WITHSCORES')
  for i = 1, #membership, 2 do
    local score = tonumber(membership[i + 1])
    answer[#answer + 1] = score ~= APPLIES and score ~= LEAVES and struct.pack('<d', membership[i]) or nil
  end
  answer = { string.sub(meta, 1, 8), struct.pack('<d', #answer), table.concat(answer) }
  for _, numbers in ipairs(redis.call('MGET', KEYS[4], unpack(KEYS, 8))) do
    answer[#answer + 1] = struct.pack('<I4c0', numbers and #numbers or 0, numbers or '')
  end
elseif term ~= known_term or string.sub(meta, SERVER_AT, SERVER_AT) ~= '?' then
  return 'B'
elseif step == 'collect' then
  local bytes = 0
  while bytes < COLLECTED_MAX do
    local deposit = redis.call('LPOP', KEYS[5])
    if not deposit then
      break
    end
    answer[#answer + 1], bytes = struct.pack('<I4c0', #deposit, deposit), bytes + #deposit
  end
else
  meta = with_bytes(meta, SERVER_AT, ARGV[4])
  meta = ARGV[5] == '1' and with_bytes(meta, MARK_AT, '\1') or meta
  -- The mailbox of a lagging copy may hold messages that the member has already read.
  redis.call('DEL', KEYS[7])
  -- This recovery has served the replicas that asked for one. Their requests must not start another.
  for _, replica in ipairs(redis.call('ZRANGEBYSCORE', KEYS[3], REQUESTS_RECOVERY, REQUESTS_RECOVERY)) do
    redis.call('ZADD', KEYS[3], string.format('%.0f', TIME), replica)
  end
end
write_meta(meta, ttl)
redis.call('PEXPIRE', KEYS[2], string.format('%.0f', ttl / 1000))
return 'K' .. struct.pack('<dd', TIME, term) .. table.concat(answer)
