-- Receipts, which make a request's charges happen once. Must match `store::receipt`. Follows core.lua.
--
-- KEYS     at their end, if ARGV[7] is not empty: the tally's key, then one key for each step
-- ARGV[7]  for each step '<HBc16ddd': the request's number (from 1), the action, the digest, the time of its
--          windows, the lifetime, and the most receipts
--
-- A stored receipt is '<Bc16dd': its stage, digest, time of issue, and the time of its windows.
--
-- The tally is '<ddd': when the current period began, and the receipts issued in it and in the one before. A
-- period lasts one lifetime, so no other receipt is left.
local READ, ISSUE, SETTLE, REVOKE = 0, 1, 2, 3
local ISSUED, REPEATED, SETTLED = 1, 2, 3
local DENIED, APPLIED, NO_ROOM, ABSENT, FOUND = 0, 1, 2, 3, 4
local STEP_BYTES = 43

---@class Receipt
---@field key string
---@field lifetime number
---@field stage? integer nil while there is none
---@field digest? string
---@field issued_at? number
---@field windows_at? number
---@field dirty? boolean

---@alias Step { receipt: Receipt, action: integer, digest: string, windows_at: number, most: number }
---@alias Tally { key: string, began: number, issued: number, before: number, ends: number, dirty?: boolean }

---@type table<integer, Step> by request number
local steps = {}
---@type Receipt[]
local receipts = {}
---@type Tally
local tally

---@param key string
---@param value string|false
---@param lifetime number
---@return Tally
local function load_tally(key, value, lifetime)
  local began, issued, before = now, 0, 0
  if value then
    began, issued, before = unpack_at('<ddd', value)
  end
  if now >= began + lifetime then
    began, issued, before = now, 0, now < began + 2 * lifetime and issued or 0
  end
  return { key = key, began = began, issued = issued, before = before, ends = began + 3 * lifetime }
end

-- Reads the steps and their receipts. Returns the number of the last key that is not theirs.
---@return number
local function load_receipts()
  if not ARGV[7] or ARGV[7] == '' then
    return #KEYS
  end
  local first = #KEYS - #ARGV[7] / STEP_BYTES
  local stored, by_key = redis.call('MGET', unpack(KEYS, first)), {}
  for i = 2, #stored do
    local number, action, digest, windows_at, lifetime, most =
      unpack_at('<HBc16ddd', ARGV[7], (i - 2) * STEP_BYTES + 1)
    local key = KEYS[first + i - 1]
    tally = tally or load_tally(KEYS[first], stored[1], lifetime)
    if not by_key[key] then
      local receipt = { key = key, lifetime = lifetime }
      if stored[i] then
        receipt.stage, receipt.digest, receipt.issued_at, receipt.windows_at = unpack_at('<Bc16dd', stored[i])
        receipt.stage = now < receipt.issued_at + lifetime and receipt.stage or nil
      end
      by_key[key], receipts[#receipts + 1] = receipt, receipt
    end
    steps[number] =
      { receipt = by_key[key], action = action, digest = digest, windows_at = windows_at, most = most }
  end
  return first - 1
end

-- The answer to a step: its outcome; for FOUND also whether the digest is the same, whether the receipt is
-- settled, its age, and the time of its windows.
---@param code integer
---@return string
local function outcome(code)
  return pack('<BBBdd', code, 0, 0, 0, 0)
end

---@param step Step
---@return boolean
local function is_full(step)
  return tally.issued + tally.before >= step.most
end

-- Returns the answer if the step does not apply.
---@param step Step
---@return string|false
local function refuse_step(step)
  local receipt, action = step.receipt, step.action
  local stage = receipt.stage
  if not stage then
    return action ~= ISSUE and outcome(action == READ and is_full(step) and NO_ROOM or ABSENT)
  elseif action == SETTLE and stage ~= SETTLED or action == REVOKE and stage == ISSUED then
    return false
  elseif action == ISSUE and stage == ISSUED then
    receipt.stage, receipt.dirty = REPEATED, true
  end
  return pack('<BBBdd', FOUND, receipt.digest == step.digest and 1 or 0, stage == SETTLED and 1 or 0,
    now - receipt.issued_at, receipt.windows_at)
end

-- Applies a step that was not refused, if its request is allowed. Returns the answer.
---@param step Step
---@param allowed integer
---@return string
local function apply_step(step, allowed)
  local receipt, action = step.receipt, step.action
  if allowed == 0 then
    return outcome(DENIED)
  elseif action == ISSUE then
    if is_full(step) then
      return outcome(NO_ROOM)
    end
    tally.issued, tally.dirty = tally.issued + 1, true
    receipt.issued_at, receipt.windows_at = now, step.windows_at
  end
  receipt.stage = action == ISSUE and ISSUED or action == SETTLE and SETTLED or nil
  receipt.digest, receipt.dirty = step.digest, true
  return outcome(APPLIED)
end

local function save_receipts()
  if tally and tally.dirty then
    put(tally.key, tally.ends, pack('<ddd', tally.began, tally.issued, tally.before))
  end
  for i = 1, #receipts do
    local receipt = receipts[i]
    if receipt.dirty and receipt.stage then
      put(receipt.key, receipt.issued_at + receipt.lifetime,
        pack('<Bc16dd', receipt.stage, receipt.digest, receipt.issued_at, receipt.windows_at))
    elseif receipt.dirty then
      redis.call('DEL', receipt.key)
    end
  end
end
