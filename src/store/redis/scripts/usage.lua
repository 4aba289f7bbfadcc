-- Counts usage together with a request's charges. Must match `store::usage`. Follows debt.lua.
--
-- KEYS     before those of receipts.lua, if ARGV[8] is given: the set of unreported counts, then one key for
--          each charge
-- ARGV[8]  '<H': the number of charges; for each, in the order of the requests, '<HBc16ddI4': the request's
--          number (from 1), its `UsageRefund` plus 1 if it is unconditional, the bucket, the cost, the
--          count's lifetime, and the length of the label after it; for DOWN_TO then '<d', the least total
--
-- A stored count is '<d', its total, and then its label. The set has the buckets of the counts that the log
-- may lack, each scored with the millisecond since which that is so.
local UNREPORTED_TTL_MS = '3456000000' -- 40 days
local AS_BUCKET, DOWN_TO = 2, 4

-- The counts, by the number of the first charge on each. A table for each would cost more than all the rest.
---@type (string|false)[], (string|false)[], number[]
local stored_counts, count_labels, count_totals = {}, {}, {}
-- The lifetime of each count that must be written.
---@type (number|false)[]
local count_ttls = {}
---@type table<string, integer>
local count_of_key = {}
-- The arguments of ZADD: a score and a bucket for each charge that has changed a count.
---@type string[]
local unreported = {}
---@type string?
local now_ms
-- The number of the set's key, that of the next charge, and where it is in ARGV[8].
local set_key, next_charge, next_charge_at = 0, 1, 3

-- Reads the counts, whose keys end with number `last`. Returns the number of the last key that is not theirs.
---@param last integer
---@return integer
local function load_usage(last)
  if not ARGV[8] then
    return last
  end
  set_key = last - unpack_at('<H', ARGV[8])
  stored_counts = redis.call('MGET', unpack(KEYS, set_key + 1, last))
  now_ms = string.format('%.0f', now / 1000)
  return set_key - 1
end

-- Returns the number of the count that charge `i` goes to.
---@param i integer
---@return integer
local function count_of(i)
  local key, value = KEYS[set_key + i], stored_counts[i]
  count_labels[i], count_totals[i], count_ttls[i] =
    value and string.sub(value, 9), value and unpack_at('<d', value) or 0, false
  count_of_key[key] = count_of_key[key] or i
  return count_of_key[key]
end

-- Returns the part of a negative `cost` that count `i` takes under this `rule`.
---@param i integer
---@param cost number
---@param rule integer
---@param least? number
---@return number
local function counted_refund(i, cost, rule, least)
  if least then
    return max(cost, min(least - count_totals[i], 0))
  elseif rule ~= AS_BUCKET or not dropped then
    return cost
  end
  local bucket_key = string.sub(KEYS[set_key + i], 1, -2)
  local left = dropped[bucket_key] or 0
  dropped[bucket_key] = max(left + cost, 0)
  return min(cost + left, 0)
end

-- Counts the usage of the next decided request. Returns the answer: '<d' for each charge, its count's total.
---@param request integer
---@param is_allowed boolean
---@param is_skipped? boolean
---@return string
local function count_usage(request, is_allowed, is_skipped)
  local answer = ''
  while next_charge <= #stored_counts do
    local number, flag, bucket, cost, ttl, length, label_at = unpack_at('<HBc16ddI4', ARGV[8], next_charge_at)
    if number ~= request then
      break
    end
    local i = count_of(next_charge)
    next_charge, next_charge_at = next_charge + 1, label_at + length
    local least
    if flag >= DOWN_TO then
      least, next_charge_at = unpack_at('<d', ARGV[8], next_charge_at)
    end
    if not is_skipped and (is_allowed or flag % 2 == 1) then
      if cost < 0 then
        cost = counted_refund(i, cost, flag - flag % 2, least)
      end
      if not count_labels[i] and length > 0 then
        count_labels[i], count_ttls[i] = string.sub(ARGV[8], label_at, label_at + length - 1), ttl
      end
      if count_labels[i] and cost ~= 0 then
        count_totals[i], count_ttls[i] = count_totals[i] + cost, ttl
        unreported[#unreported + 1], unreported[#unreported + 2] = now_ms, bucket
      end
    end
    answer = answer .. pack('<d', count_totals[i])
  end
  dropped = nil
  return answer
end

local function save_usage()
  for i = 1, #count_ttls do
    if count_ttls[i] then
      put(KEYS[set_key + i], now + count_ttls[i], pack('<dc0', count_totals[i], count_labels[i] or ''))
    end
  end
  if #unreported > 0 then
    redis.call('ZADD', KEYS[set_key], 'NX', unpack(unreported))
    redis.call('PEXPIRE', KEYS[set_key], UNREPORTED_TTL_MS)
  end
end
