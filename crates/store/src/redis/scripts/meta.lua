-- Functions for the scripts that write the meta key, which records which daemon owns the buckets (see
-- attach.lua). `meta` is its value.
--
-- Each write raises `written_at`, which shows that this daemon is alive.

local WRITTEN_AT = 25
local MARK_AT = 33
local SERVER_AT = 34
local CHECKPOINT_AT = 114
-- A placeholder for the replicas' gate (see publish.lua), so that the field after it keeps its offset. It
-- admits no replica.
local NO_GATE = string.rep('\0', 32)

---@param meta string
---@return number
local function written_at(meta)
  return (struct.unpack('<d', meta, WRITTEN_AT))
end

-- Returns `meta`, overwritten with `bytes` from offset `at`.
---@param meta string
---@param at integer
---@param bytes string
---@return string
local function with_bytes(meta, at, bytes)
  return string.sub(meta, 1, at - 1) .. bytes .. string.sub(meta, at + #bytes)
end

-- Writes `meta` to the meta key, with a TTL of `ttl` microseconds.
---@param meta string
---@param ttl number
local function write_meta(meta, ttl)
  local new = with_bytes(meta, WRITTEN_AT, struct.pack('<d', math.max(TIME, written_at(meta) + 1)))
  redis.call('SET', KEYS[1], new, 'PX', string.format('%.0f', ttl / 1000))
end

-- Returns `meta` with its last three fields replaced: the clock `checkpoint`, the replicas' `gate` and the
-- `liveness` (the leases' deadline). The last two are empty if there is none.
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
