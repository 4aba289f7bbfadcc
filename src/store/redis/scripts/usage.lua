-- Counts usage together with a request's charges. Must match `store::usage`. Follows charges.lua.
--
-- KEYS     before those of receipts.lua, if ARGV[8] is given: with ARGV[9] the key for a copy of the answer,
--          then the set of unreported counts, then one key for each charge
-- ARGV[8]  '<H': the number of charges; for each, in the order of the requests, '<HBc16ddI4': the request's
--          number (from 1), its `UsageRefund` plus 1 if it is unconditional, the bucket, the cost, the
--          count's lifetime, and the length of the label after it; for DOWN_TO then '<d', the least total
-- ARGV[9]  if the daemon will ask for an answer that it misses: the call's name, which precedes the copy
-- Answer   for each charge, its count's total
--
-- A stored count is '<d', its total, and then its label. The set has the buckets of the counts that the log
-- may lack, each scored with the millisecond since which that is so.
local UNREPORTED_TTL_MS = '3456000000' -- 40 days
local COPY_TTL_MS = '86400000' -- a day
local AS_BUCKET, DOWN_TO = 2, 4

-- The next charge: its number, and where the rest of it is in ARGV[8].
local next_charge, charge_count, first_request, next_charge_at = 1, unpack_at('<HH', ARGV[8])
local set_key, now_ms = last_key - charge_count, string.format('%d', math.floor(now / 1000 + 0.5))
-- The counts, by the number of the first charge on each. A table for each would cost more than all the rest.
-- `count_ttls` has the lifetime of each count that must be written.
---@type (string|false)[], number[], (number|false)[]
local stored_counts, count_totals, count_ttls =
  redis.call('MGET', unpack(KEYS, set_key + 1, last_key)), {}, {}
---@type table<string, integer>
local count_of_key = {}
-- The arguments of ZADD: a score and a bucket for each charge that has changed a count.
---@type string[]
local unreported = {}
usage_request, last_key = first_request, set_key - (ARGV[9] and 2 or 1)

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

-- Counts and answers the next charge, whose request is decided.
---@param is_allowed boolean
---@param is_skipped boolean
local function count_usage(is_allowed, is_skipped)
  local charges, key, value = ARGV[8], KEYS[set_key + next_charge], stored_counts[next_charge]
  local flag, bucket, cost, ttl, length, label_at = unpack_at('<Bc16ddI4', charges, next_charge_at)
  local i, after, least = count_of_key[key] or next_charge, label_at + length, nil
  count_of_key[key] = i
  count_totals[next_charge], count_ttls[next_charge] = value and unpack_at('<d', value) or 0, false
  if flag >= DOWN_TO then
    least, after = unpack_at('<d', charges, after)
  end
  if not is_skipped and (is_allowed or flag % 2 == 1) then
    if cost < 0 then
      cost = counted_refund(i, cost, flag - flag % 2, least)
    end
    if not stored_counts[i] and length > 0 then
      stored_counts[i] = pack('<d', 0) .. string.sub(charges, label_at, label_at + length - 1)
      count_ttls[i] = ttl
    end
    if stored_counts[i] and cost ~= 0 then
      local n = #unreported
      count_totals[i], count_ttls[i] = count_totals[i] + cost, ttl
      unreported[n + 1] = now_ms
      unreported[n + 2] = bucket
    end
  end
  size, next_charge, usage_request = size + 1, next_charge + 1, 0
  answer[size] = count_totals[i]
  if after < #charges then
    usage_request, next_charge_at = unpack_at('<H', charges, after)
  end
end

---@param packed string the answer of the call
local function save_usage(packed)
  for i = 1, #count_ttls do
    local ttl = count_ttls[i]
    if ttl then
      -- Rounded up, so that most counts of a window share one formatted TTL.
      local keep_until = now + ttl + -ttl % 1000000
      put(KEYS[set_key + i], keep_until, pack('<d', count_totals[i]) .. string.sub(stored_counts[i] or '', 9))
    end
  end
  if #unreported > 0 then
    redis.call('ZADD', KEYS[set_key], 'NX', unpack(unreported))
    redis.call('PEXPIRE', KEYS[set_key], UNREPORTED_TTL_MS)
  end
  if ARGV[9] then
    -- A full Redis refuses only a script's first write, and then there is nothing to refund.
    redis.pcall('PSETEX', KEYS[set_key - 1], COPY_TTL_MS, ARGV[9] .. packed)
  end
end

usage = { count = count_usage, save = save_usage }
