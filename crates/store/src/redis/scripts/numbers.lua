-- The sequence numbers of a daemon's calls, which show whether this server has every call that was answered.
-- Must match `store::resend`. A *writer* is a numbered series of calls with at most one in flight. A
-- *replica* is a further daemon of the region, which may write only once it is admitted.
--
-- Each daemon has a key with a byte, which is 1 while a replica is admitted, and '<d' for each of its
-- writers. A numbered call names that key, and ARGV[2] goes on after 16 bytes with '<ddd': the offset of its
-- writer's number, the least that this may be, and the call's own. The least numbers of all writers may
-- follow. A call with the number 0 only checks those.
local SEQUENCE_AT, EXPECTED_AT = 17, 41
local SEQUENCE_KEY_TTL_MS = '2592000000'

-- Checks the daemon's stored sequence `numbers`. Returns B if the server lacks an answered call, and D if it
-- has already run this call.
---@param numbers string
---@return string?
local function check_sequence(numbers)
  local sequence = ARGV[2]
  local offset, after, number = struct.unpack('<ddd', sequence, SEQUENCE_AT)
  local stored = #numbers > offset and struct.unpack('<d', numbers, offset + 1) or 0
  for at = EXPECTED_AT, #sequence, 8 do
    local place = at - EXPECTED_AT + 2
    if (#numbers > place and struct.unpack('<d', numbers, place) or 0)
      < struct.unpack('<d', sequence, at) then
      return 'B'
    end
  end
  return stored < after and 'B' or number > 0 and stored >= number and 'D' or nil
end

-- Returns `numbers` with this call's number stored for its writer.
---@param numbers string
---@return string
local function with_sequence(numbers)
  local offset = struct.unpack('<d', ARGV[2], SEQUENCE_AT)
  return string.sub(numbers, 1, offset) .. string.rep('\0', offset - #numbers)
    .. string.sub(ARGV[2], SEQUENCE_AT + 16, EXPECTED_AT - 1) .. string.sub(numbers, offset + 9)
end
