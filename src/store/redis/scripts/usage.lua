-- Counts usage together with a request's charges. Must match `store::usage`. Follows core.lua.
--
-- KEYS     before those of receipts.lua, if ARGV[8] is given: the set of unreported counts, then one key for
--          each charge
-- ARGV[8]  '<H': the number of charges; for each '<HBc16ddI4': the request's number (from 1), 1 if it is
--          unconditional, the bucket, the cost, the count's lifetime, and the length of the label after it
--
-- A stored count is '<d', its total, and then its label. The set has the buckets of the counts that the log
-- may lack, each scored with the millisecond since which that is so.
local UNREPORTED_TTL_MS = '3456000000' -- 40 days

---@alias Count { key: string, bucket: string, total: number, label?: string, ttl: number, is_new?: boolean,
---has_changed?: boolean }
---@alias UsageCharge { count: Count, cost: number, is_unconditional: boolean, label: string }

---@type table<integer, UsageCharge[]> by request number
local usage_charges = {}
---@type Count[]
local usage_counts = {}
---@type string
local unreported_key

-- Reads the charges and their counts, whose keys end with number `last`. Returns the number of the last key
-- that is not theirs.
---@param last number
---@return number
local function load_usage(last)
  if not ARGV[8] then
    return last
  end
  local size, offset = unpack_at('<H', ARGV[8])
  local first, by_key = last - size, {}
  local stored = redis.call('MGET', unpack(KEYS, first + 1, last))
  unreported_key = KEYS[first]
  for i = 1, size do
    local number, flag, bucket, cost, ttl, length, label_at = unpack_at('<HBc16ddI4', ARGV[8], offset)
    local key, value = KEYS[first + i], stored[i]
    if not by_key[key] then
      local count = { key = key, bucket = bucket, total = 0, ttl = ttl }
      if value then
        count.total, count.label = unpack_at('<d', value), string.sub(value, 9)
      end
      by_key[key], usage_counts[#usage_counts + 1] = count, count
    end
    offset, usage_charges[number] = label_at + length, usage_charges[number] or {}
    local label = string.sub(ARGV[8], label_at, offset - 1)
    table.insert(usage_charges[number],
      { count = by_key[key], cost = cost, is_unconditional = flag == 1, label = label })
  end
  return first - 1
end

-- Counts the usage of a decided request. Returns the answer: '<d' for each charge, its count's total.
---@param request integer
---@param is_allowed boolean
---@param is_skipped boolean
---@return string
local function count_usage(request, is_allowed, is_skipped)
  local answer = ''
  for _, charge in ipairs(usage_charges[request] or {}) do
    local count = charge.count
    if not is_skipped and (is_allowed or charge.is_unconditional) then
      if not count.label and charge.label ~= '' then
        count.label, count.is_new = charge.label, true
      end
      if count.label and charge.cost ~= 0 then
        count.total, count.has_changed = count.total + charge.cost, true
      end
    end
    answer = answer .. pack('<d', count.total)
  end
  return answer
end

local function save_usage()
  local changed, now_ms = {}, string.format('%.0f', now / 1000)
  for _, count in ipairs(usage_counts) do
    if count.is_new or count.has_changed then
      put(count.key, now + count.ttl, pack('<d', count.total) .. count.label)
    end
    if count.has_changed then
      changed[#changed + 1] = now_ms
      changed[#changed + 1] = count.bucket
    end
  end
  if #changed > 0 then
    redis.call('ZADD', unreported_key, 'NX', unpack(changed))
    redis.call('PEXPIRE', unreported_key, UNREPORTED_TTL_MS)
  end
end
