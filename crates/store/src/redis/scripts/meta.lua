-- Functions for the scripts that write a session's meta key (see attach.lua). `meta` is its value.
--
-- Each of them raises `written_at`. The daemon sends the highest value that Redis has confirmed, so a lower
-- one shows that a failover has lost writes. The script then refuses, because its own write would hide that.

local WRITTEN_AT = 25
local CHECKPOINT_AT = 114
-- Holds the place of a gate in front of the liveness. It admits nobody.
local NO_GATE = string.rep('\0', 32)

---@param meta string
---@return number
local function written_at(meta)
  return (struct.unpack('<d', meta, WRITTEN_AT))
end

-- Stores `meta` for `ttl` microseconds. Returns '<dd': `written_at` before and after.
---@param meta string
---@param ttl number
---@return string
local function write_meta(meta, ttl)
  local before = written_at(meta)
  local after = math.max(TIME, before + 1)
  local new = string.sub(meta, 1, WRITTEN_AT - 1) .. struct.pack('<d', after)
    .. string.sub(meta, WRITTEN_AT + 8)
  redis.call('SET', KEYS[1], new, 'PX', string.format('%.0f', ttl / 1000))
  return struct.pack('<dd', before, after)
end

-- Replaces all that follows the server's ids. `gate` and `liveness` are empty if there is none.
---@param meta string
---@param checkpoint string
---@param gate string
---@param liveness string
---@return string
local function with_tail(meta, checkpoint, gate, liveness)
  if gate == '' and liveness ~= '' then
    gate = NO_GATE
  end
  return string.sub(meta, 1, CHECKPOINT_AT - 1) .. checkpoint .. gate .. liveness
end
