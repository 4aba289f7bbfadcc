-- Checks and stores the sequence number of a call, for every writing script but take.lua. Concatenated after
-- numbers.lua.
--
-- If the call has a sequence number, the last of KEYS holds the daemon's numbers. That key is hidden from the
-- rest of the script.
local numbers_key = #ARGV[2] >= SEQUENCE_AT and KEYS[#KEYS] or nil
local KEYS = numbers_key and { unpack(KEYS, 1, #KEYS - 1) } or KEYS

-- Checks and stores the call's sequence number. Returns a status letter (see core.lua) if the script must
-- stop.
---@return string?
local function record_sequence()
  if not numbers_key then
    return nil
  end
  local numbers = redis.call('GET', numbers_key) or ''
  local refusal = check_sequence(numbers)
  if not refusal and struct.unpack('<d', ARGV[2], SEQUENCE_AT + 16) > 0 then
    redis.call('PSETEX', numbers_key, SEQUENCE_KEY_TTL_MS, with_sequence(numbers))
  end
  return refusal
end
