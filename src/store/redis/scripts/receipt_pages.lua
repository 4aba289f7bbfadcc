-- Where receipts are kept. Follows tally.lua. receipts.lua describes the keys and arguments.
--
-- An id selects one of a shard's pages. A page is a string of records, oldest first, and expires with the
-- last. A record has 22 bytes:
--     mark     7 bytes of the id
--     content  the time of its windows in 7 bytes, and 4 bytes of the digest
--     stamp    '<I4': the stage, plus 4 times the millisecond of issue, which wraps after 12 days
--
-- A receipt that is to expire early gets an earlier time of issue.
--
-- 0.3.0, and 0.4.0 until its upgrade was finished, have left receipts with a key of their own, '<Bc16dd': the
-- stage, the digest, the time of issue, and the time of its windows.
local RECORD_BYTES, STAMP_AT, STAMP_WRAP = 22, 18, 2 ^ 30
local HEAD_BYTES, STEP_BYTES = 16, 45
local ISSUED = 1
-- Cutting a page copies it, so expired records wait until this many bytes precede one.
local EXPIRED_BYTES = 2 * RECORD_BYTES
local sub, find = string.sub, string.find
local this_ms = now - now % 1000

---@class Receipt
---@field key string
---@field at integer|false its place in a page
---@field stage integer
---@field digest string
---@field issued_at number
---@field windows_at number

-- The keys that this call has read, as it has changed them.
---@type table<string, string|false>
local values = {}
local step_count = math.floor((#ARGV[7] - HEAD_BYTES) / STEP_BYTES)
local tally_key = #KEYS - 2 * step_count - 1
do
  local keys = KEYS
  local found = redis.call('MGET', unpack(keys, tally_key, tally_key + step_count + 1))
  for i = 1, #found do
    values[keys[tally_key + i - 1]] = found[i]
  end
end
last_key = tally_key - 1
local tally = load_tally(values[KEYS[tally_key]], (unpack_at('<d', ARGV[7])))
-- For each changed key, when its newest receipt was issued.
---@type table<string, number>
local newest_issues = {}

---@param issued_at number
---@param stage integer
---@return string
local function stamp_of(issued_at, stage)
  return pack('<I4', issued_at / 1000 % STAMP_WRAP * 4 + stage)
end

-- Returns the time of issue and the stage of a record.
---@param page string
---@param at integer
---@return number, integer
local function read_stamp(page, at)
  local stamp = unpack_at('<I4', page, at + STAMP_AT)
  local stage = stamp % 4
  local age = (this_ms / 1000 - (stamp - stage) / 4 + STAMP_WRAP / 2) % STAMP_WRAP - STAMP_WRAP / 2
  return this_ms - age * 1000, stage
end

-- Returns the place of the first record that was issued after `time`, or the place behind the last.
---@param page string
---@param time number
---@return integer
local function first_after(page, time)
  local low, high = 0, #page / RECORD_BYTES
  while low < high do
    -- It is mostly near the front.
    local probe = min(2 * low + 1, math.floor((low + high) / 2))
    if read_stamp(page, probe * RECORD_BYTES + 1) <= time then
      low = probe + 1
    else
      high = probe
    end
  end
  return low * RECORD_BYTES + 1
end

---@param key string
---@param mark string
---@return Receipt?
local function find_in_page(key, mark)
  local page = values[key]
  local at = page and find(page, mark, 1, true)
  while page and at do
    if at % RECORD_BYTES == 1 then
      local issued_at, stage = read_stamp(page, at)
      if now < issued_at + tally.lifetime then
        local low, high, digest = unpack_at('<I4I3c4', page, at + #mark)
        return {
          key = key, at = at, stage = stage, digest = digest, issued_at = issued_at,
          windows_at = high * 2 ^ 32 + low,
        }
      end
    end
    at = find(page, mark, at + 1, true)
  end
end

---@param key string
---@return Receipt?
local function find_in_key(key)
  local value = values[key]
  if not value then
    return nil
  end
  local stage, digest, issued_at, windows_at = unpack_at('<Bc16dd', value)
  return now < issued_at + tally.lifetime and {
    key = key, at = false, stage = stage, digest = digest, issued_at = issued_at, windows_at = windows_at,
  } or nil
end

-- Changes a key, whose newest receipt is from the time `after` instead of `before`. Without one it goes.
---@param key string
---@param value string|false
---@param before number|false
---@param after number|false
local function change_key(key, value, before, after)
  values[key], newest_issues[key] = after and value, after or 0
  if before then
    add_to_tally(tally, before, 0, -1)
  end
  if after then
    add_to_tally(tally, after, 0, 1)
  end
end

-- The stamp of the last new record, and its time of issue.
local new_stamp, new_stamp_at = '', -1

-- Puts a new record into its page, and counts it.
---@param key string
---@param mark string
---@param content string
---@param issued_at number
local function add_record(key, mark, content, issued_at)
  if issued_at ~= new_stamp_at then
    new_stamp, new_stamp_at = stamp_of(issued_at, ISSUED), issued_at
  end
  local page, expired_until = values[key] or '', now - tally.lifetime
  local newest = page ~= '' and read_stamp(page, #page - RECORD_BYTES + 1)
  if #page > EXPIRED_BYTES and read_stamp(page, EXPIRED_BYTES + 1) <= expired_until then
    page = sub(page, first_after(page, expired_until))
  end
  if newest and newest > issued_at then
    local at = first_after(page, issued_at)
    values[key] = sub(page, 1, at - 1) .. mark .. content .. new_stamp .. sub(page, at)
    newest_issues[key] = newest
    return add_to_tally(tally, issued_at, 1, 0)
  end
  values[key], newest_issues[key] = page .. mark .. content .. new_stamp, issued_at
  if newest then
    add_to_tally(tally, newest, 0, -1)
  end
  add_to_tally(tally, issued_at, 1, 1)
end

-- Writes a receipt as issued at `issued_at`, or without that removes it.
---@param receipt Receipt
---@param issued_at number|false
local function write_receipt(receipt, issued_at)
  local key, at, old = receipt.key, receipt.at, values[receipt.key] or ''
  if not at then
    local value = issued_at and pack('<Bc16dd', receipt.stage, receipt.digest, issued_at, receipt.windows_at)
    return change_key(key, value, old ~= '' and unpack_at('<d', old, 18), issued_at)
  end
  local record = issued_at
    and sub(old, at, at + STAMP_AT - 5) .. sub(receipt.digest, 1, 4) .. stamp_of(issued_at, receipt.stage)
  local to = issued_at and issued_at < receipt.issued_at and min(first_after(old, issued_at), at) or at
  local page = sub(old, 1, to - 1) .. (record or '') .. sub(old, to, at - 1) .. sub(old, at + RECORD_BYTES)
  change_key(key, page, (read_stamp(old, #old - RECORD_BYTES + 1)),
    page ~= '' and read_stamp(page, #page - RECORD_BYTES + 1))
end

-- Writes what has changed. The tally goes first, because a full Redis refuses only a script's first write.
local function save_pages()
  if not next(newest_issues) then
    return
  end
  save_tally(KEYS[tally_key], tally)
  for key, issued_at in pairs(newest_issues) do
    local value, ends = values[key], issued_at + tally.lifetime
    if value and ends > now then
      -- A key that outlasted its slice of the tally would count as a bucket.
      put(key, ends - KEEP_MARGIN, value)
    else
      redis.call('DEL', key)
    end
  end
end
