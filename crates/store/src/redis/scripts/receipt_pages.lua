-- Stores *receipts* (records of requests' idempotency ids), packed into strings called *pages*. The *tally*
-- counts them. Concatenated after take_load.lua and tally.lua. receipts.lua describes the argument.
--
-- An id selects one of a shard's pages. A page is a string of records, oldest first, and expires with the
-- last. A record has 22 bytes:
--     mark     7 bytes of the id
--     content  the time of its windows in 7 bytes, and 4 bytes of the digest
--     stamp    '<I4': the stage, plus 4 times the millisecond of issue, which wraps after 12 days
--
-- A receipt that is to expire early gets an earlier time of issue.
--
-- A large page ends in *spare* records, which fill what the allocator would waste. They have stage 0, and a
-- time of issue that is still to come. Until then a new record overwrites one, and needs neither a copy of
-- the page nor a new lifetime. The last spare record stays, and shows when the page expires.
--
-- 0.3.0, and 0.4.0 until its upgrade was finished, have left receipts with a key of their own, '<Bc16dd': the
-- stage, the digest, the time of issue, and the time of its windows.
local RECORD_BYTES, STAMP_AT, STAMP_WRAP = 22, 18, 2 ^ 30
local ISSUED = 1
-- From LARGE_BYTES on, jemalloc's size classes are 128 bytes apart, and 256 from twice that length. Redis
-- adds STRING_BYTES to each string.
local LARGE_BYTES, STRING_BYTES = 512, 6

---@class Receipt
---@field key string
---@field value string of that key
---@field at integer|false its place in a page
---@field stage integer
---@field digest string
---@field issued_at number
---@field windows_at number

local tally, this_ms, find_in_page, add_record, write_receipt

if step_count > 0 then
  local sub, find = string.sub, string.find
  local lifetime = unpack_at('<d', ARGV[7])
  tally, this_ms = load_tally(stored[last_count + 1], lifetime), now - now % 1000
  local add_to_tally = tally.add
  -- The first 18 bytes of a spare (padding) record. They include the receipts' lifetime, because under
  -- another lifetime the page would expire at the wrong time.
  local spare = pack('<c7dI3', '<spare>', lifetime, 0)

  -- Returns the time of issue and the stage (issued, repeated or settled) of the record at offset `at`.
  ---@param page string
  ---@param at integer
  ---@return number, integer
  local function read_stamp(page, at)
    local stamp = unpack_at('<I4', page, at + STAMP_AT)
    local stage = stamp % 4
    local age = (this_ms / 1000 - (stamp - stage) / 4 + STAMP_WRAP / 2) % STAMP_WRAP - STAMP_WRAP / 2
    return this_ms - age * 1000, stage
  end

  -- Returns the offset of the page's first record that was issued after `time`, or the offset behind its last
  -- record.
  ---@param page string
  ---@param time number
  ---@return integer
  local function first_after(page, time)
    local low, high = 0, #page / RECORD_BYTES
    while low < high do
      -- The result is usually near the front, so probe there first.
      local middle = (low + high - (low + high) % 2) / 2
      local probe = 2 * low < middle and 2 * low or middle
      if read_stamp(page, probe * RECORD_BYTES + 1) <= time then
        low = probe + 1
      else
        high = probe
      end
    end
    return low * RECORD_BYTES + 1
  end

  -- Writes a key and updates the tally. `before` and `after` are the times of its newest record before and
  -- after the write. Without `after`, the key is deleted.
  ---@param key string
  ---@param value string
  ---@param before number|false
  ---@param after number|false
  local function replace(key, value, before, after)
    if before then
      add_to_tally(before, 0, -1)
    end
    if after then
      add_to_tally(after, 0, 1)
    end
    if after and after + lifetime > now then
      -- Leave out the usual margin: a key that the tally no longer counts would be mistaken for a bucket.
      return put(key, after + lifetime - KEEP_MARGIN, value)
    end
    -- A full Redis refuses only a script's first write, and lets removals pass. So make a write that changes
    -- nothing before the removal.
    call('SET', keys[1], '', 'NX')
    call('DEL', key)
  end

  ---@param key string
  ---@param page string
  ---@param mark string
  ---@return Receipt?
  function find_in_page(key, page, mark)
    local at = find(page, mark, 1, true)
    while at do
      if at % RECORD_BYTES == 1 then
        local issued_at, stage = read_stamp(page, at)
        if now < issued_at + lifetime then
          local low, high, digest = unpack_at('<I4I3c4', page, at + #mark)
          return {
            key = key, value = page, at = at, stage = stage, digest = digest, issued_at = issued_at,
            windows_at = high * 2 ^ 32 + low,
          }
        end
      end
      at = find(page, mark, at + 1, true)
    end
  end

  -- A cache of the last new record's encoded stamp, and its time of issue.
  local stamp, stamped_at = '', -1

  -- Inserts a new receipt's record into its page, and counts it in the tally.
  ---@param key string
  ---@param page string
  ---@param mark string
  ---@param content string
  ---@param issued_at number
  function add_record(key, page, mark, content, issued_at)
    if issued_at ~= stamped_at then
      stamp, stamped_at = pack('<I4', issued_at / 1000 % STAMP_WRAP * 4 + ISSUED), issued_at
    end
    local length = #page
    add_to_tally(issued_at, 1, length == 0 and 1 or 0)
    if length == 0 then
      return put(key, issued_at + lifetime - KEEP_MARGIN, mark .. content .. stamp)
    end
    local before, last_stage = read_stamp(page, length - RECORD_BYTES + 1)
    -- `length` becomes the length without spare records, and `newest` the time of the last real record.
    local newest, at = before, last_stage == 0 and find(page, spare, -LARGE_BYTES / 2, true)
    if at and at % RECORD_BYTES == 1 and at > 1 and read_stamp(page, at) == before then
      newest, length = read_stamp(page, at - RECORD_BYTES), at - 1
      if newest <= issued_at and issued_at <= before and at + RECORD_BYTES < #page
        and patch(key, page, format('%d', length), mark .. content .. stamp)
      then
        return
      end
    end

    -- The records before and after the new one, without expired and spare ones.
    local from, to = first_after(page, now - lifetime), length + 1
    if newest > issued_at then
      to = first_after(page, issued_at)
    else
      newest = issued_at
    end
    local older = from == 1 and to > #page and page or sub(page, from, to - 1)
    local newer = to <= length and sub(page, to, length) or ''
    local bytes = #older + RECORD_BYTES + #newer + STRING_BYTES
    local room = -bytes % (bytes > 2 * LARGE_BYTES and 256 or 128)
    if bytes > LARGE_BYTES and room >= 2 * RECORD_BYTES and may_patch then
      -- Spare records last for a quarter to a half of the page's remaining lifetime. Their times are rounded,
      -- so that they fall into few of the tally's time slices.
      local quarter = (floor((newest + lifetime - this_ms) / 4000) + 1) * 1000
      local spares = floor(room / RECORD_BYTES)
      newest = newest - newest % quarter + 2 * quarter
      newer = newer .. string.rep(spare .. pack('<I4', newest / 1000 % STAMP_WRAP * 4), spares)
    end
    replace(key, older .. mark .. content .. stamp .. newer, before, newest)
  end

  -- Rewrites a receipt with the time of issue `issued_at`, or removes it if that is false.
  ---@param receipt Receipt
  ---@param issued_at number|false
  function write_receipt(receipt, issued_at)
    local key, at, old = receipt.key, receipt.at, receipt.value
    if not at then
      local value = pack('<Bc16dd', receipt.stage, receipt.digest, issued_at or 0, receipt.windows_at)
      return replace(key, value, receipt.issued_at, issued_at)
    end
    local digest_at = at + STAMP_AT - 4
    local rest = issued_at
      and pack('<c4I4', receipt.digest, issued_at / 1000 % STAMP_WRAP * 4 + receipt.stage)
    if rest and issued_at == receipt.issued_at and patch(key, old, format('%d', digest_at - 1), rest) then
      return
    end
    local record = rest and sub(old, at, digest_at - 1) .. rest or ''
    local to = issued_at and issued_at < receipt.issued_at and min(first_after(old, issued_at), at) or at
    local page = sub(old, 1, to - 1) .. record .. sub(old, to, at - 1) .. sub(old, at + RECORD_BYTES)
    replace(key, page, (read_stamp(old, #old - RECORD_BYTES + 1)),
      page ~= '' and read_stamp(page, #page - RECORD_BYTES + 1))
  end
end
