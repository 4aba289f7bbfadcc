-- Numbers the call of any script but take.lua. Follows numbers.lua.
--
-- If the call has a sequence number, the last of KEYS holds the daemon's numbers. That key is hidden from the
-- rest of the script.
local numbers_key = #ARGV[2] >= SEQUENCE_AT and KEYS[#KEYS] or nil
local KEYS = numbers_key and { unpack(KEYS, 1, #KEYS - 1) } or KEYS

-- Stores the call's number. Returns the status letter if the script must stop.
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
