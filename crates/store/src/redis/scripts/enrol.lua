-- A replica's operations on the *membership*: the set of replicas that may write. Concatenated after
-- numbers.lua, meta.lua and membership.lua.
--
-- The *member* is the region's main daemon, which votes in Raft. A *replica* is a further daemon that uses
-- the same Redis. In a *recovery*, replicas *deposit* the calls that the server has lost, and the member
-- resends them. Each recovery has a rising number, its *term*.
--
-- KEYS     the first six of recovery.lua, with the replica's numbers in place of the member's
-- KEYS[7]  the calls that the replica leaves
-- ARGV[1]  16 bytes: 0 and the dataset
-- ARGV[2]  '<dd': the replica's id, and the highest term that it knows. Then a sequence number with the
--          number 0.
-- ARGV[3]  the step: sign (a heartbeat), deposit (ARGV[4], in the recovery of that term), leave, or look
--          (a standby reads the term)
-- Answer   F if the dataset is gone. Otherwise a letter, '<dBd': time, the dataset's mark, the term.
--          K: done
--          W: it waits for admission, or for the member to take its calls
--          H: a recovery is open, and the replica's numbers follow
--          B: the server lacks calls or a term
local MEMBER_SILENT_AFTER = 3000000
local GATE_UNTIL_AT, NEVER = 186, 9007199254740991

local meta, term_record, stored = unpack(redis.call('MGET', KEYS[1], KEYS[2], KEYS[4]))
if not meta or string.sub(meta, 9, 16) ~= string.sub(ARGV[1], 9) then
  return 'F'
end
local id, known_term = struct.unpack('<dd', ARGV[2])
local name, numbers = string.format('%.0f', id), stored or '\0'
-- A member that is starting writes its session before its term, so the stored term may be an earlier
-- session's.
local has_term = term_record and string.sub(term_record, 1, 8) == string.sub(meta, 1, 8)
local term = term_record and struct.unpack('<d', term_record, 9) or 0
local state = struct.pack('<dBd', TIME, string.byte(meta, MARK_AT), term)

---@param score number
local function set_membership(score)
  redis.call('ZADD', KEYS[3], string.format('%.0f', score), name)
  redis.call('PEXPIRE', KEYS[3], SEQUENCE_KEY_TTL_MS)
end

if string.sub(meta, SERVER_AT, SERVER_AT) == '?' then
  if ARGV[3] ~= 'deposit' or term ~= known_term then
    return 'H' .. state .. numbers
  end
  redis.call('RPUSH', KEYS[5], ARGV[4])
  redis.call('PEXPIRE', KEYS[5], '60000')
  return 'K' .. state
end
if ARGV[3] == 'look' then
  return 'K' .. state
end
if check_sequence(numbers) or has_term and term < known_term then
  set_membership(REQUESTS_RECOVERY)
  return 'B' .. state
end
local score = tonumber(redis.call('ZSCORE', KEYS[3], name))
if ARGV[3] == 'leave' then
  if not score and redis.call('EXISTS', KEYS[7]) == 0 then
    return 'K' .. state
  end
  set_membership(LEAVES)
  return 'W' .. state
end

if score and score ~= APPLIES and string.byte(numbers) == 1 then
  set_membership(score > 0 and TIME or SELF_ADMITTED)
  redis.call('PEXPIRE', KEYS[4], SEQUENCE_KEY_TTL_MS)
  return 'K' .. state
end
-- The replicas' gate (see publish.lua) has a deadline if a replaced primary can go on serving. A replica must
-- then not admit itself, because a member that has left this server would never learn of it.
local deadline = #meta > GATE_UNTIL_AT and struct.unpack('<d', meta, GATE_UNTIL_AT) or 0
-- Nor may a replica admit itself while a stopped member's calls wait for the next member, which learns of
-- every replica from them.
local is_member_recent = TIME < written_at(meta) + MEMBER_SILENT_AFTER or redis.call('EXISTS', KEYS[6]) == 1
if has_term and (is_member_recent or deadline > 0 and deadline < NEVER) then
  set_membership(APPLIES)
  return 'W' .. state
end
set_membership(SELF_ADMITTED)
redis.call('PSETEX', KEYS[4], SEQUENCE_KEY_TTL_MS, '\1' .. string.sub(numbers, 2))
return 'K' .. state
