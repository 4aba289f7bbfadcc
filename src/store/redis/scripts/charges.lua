-- One request's charges on token buckets. Must match `quota::bucket` exactly. Follows take.lua.

-- The numbers of the answer, and how many. They are packed at once, because each string is costly.
local answer, size = { now }, 1
-- The requests, and the place up to which they are read.
local requests, offset = ARGV[4], 1
-- What the current request's refunds had no room for, by the bucket's key. `count_usage` consumes it.
local dropped
-- The functions of take_counts.lua, receipts.lua and usage.lua. Each runs only in a call that needs it.
local counting, receipts, usage
-- The numbers of the next requests with a receipt and with usage, and of the last key that neither uses.
local step_request, usage_request, last_key = 0, 0, #KEYS

-- By bucket number. The rate and cap include the lease. They begin as copies, which spares them growing.
local levels, rems, since, rates, caps, changed =
  { unpack(stored) }, { unpack(stored) }, { unpack(stored) }, { unpack(stored) }, { unpack(stored) },
  { unpack(stored) }
-- Those that are not plain, as tables.
local buckets = {}
-- By charge of the current request. `debt_maxes` is negative unless the charge is unconditional.
local charged, costs, debt_maxes, levels_before = { 0, 0 }, { 0, 0 }, { 0, 0 }, { 0, 0 }

-- Those after number `last_plain` are leases of permits, which are needed as tables.
local function load_buckets(last_plain)
  local shapes = ARGV[3]
  for i = 1, #stored do
    local value, level, rem, at, rate, cap = stored[i]
    if i <= last_plain and value then
      level, rem, at, rate, cap = settle_plain(value, unpack_at('<dd', shapes, i * 32 - 31))
    elseif i <= last_plain then
      level, rem, at, rate, cap = settle_absent(unpack_at('<dddd', shapes, i * 32 - 31))
    end
    if not level then
      local bucket = read(i, value)
      buckets[i], level, rem = bucket, bucket.level, bucket.rem
      rate, cap = current_rate(bucket), min(bucket.cap + bucket.burst, EXACT_MAX)
    end
    levels[i], rems[i], since[i], rates[i], caps[i], changed[i] = level, rem, at, rate, cap, false
  end
end

-- Reads and takes a request's `n` charges, and answers all but their levels. A skipped request only reads.
-- Returns whether they allow the request, and whether any is a refund or unconditional.
local function take_charges(n, is_skipped)
  local is_allowed, needs_write_off = true, false
  for i = 1, n do
    local number, flags, cost, after = unpack_at('<HBd', requests, offset)
    local level, must_leave, debt_max = levels[number], 0, -1
    if flags >= 2 then
      flags, must_leave, debt_max, after = flags - 2, unpack_at('<dd', requests, after)
    end
    if is_skipped then
      flags, cost, must_leave, debt_max = 0, 0, 0, -1
    end
    local fits = cost < 0 or cost + must_leave <= level
    if cost < 0 or debt_max >= 0 then
      levels[number], needs_write_off = min(max(level - cost, -EXACT_MAX), EXACT_MAX), true
    elseif fits then
      levels[number] = level - cost
    else
      cost = 0
    end
    is_allowed = is_allowed and (fits or flags == 0)
    charged[i], costs[i], debt_maxes[i], levels_before[i] = number, cost, debt_max, level
    local at = size
    answer[at + 1] = fits and 1 or 0
    answer[at + 2] = level
    answer[at + 3] = rates[number]
    answer[at + 4] = caps[number]
    size, offset = at + 4, after
  end
  return is_allowed, needs_write_off
end

-- Restores the buckets of a denied request, and takes its unconditional charges again.
local function deny_charges(n)
  for i = n, 1, -1 do
    levels[charged[i]] = levels_before[i]
  end
  for i = 1, n do
    if debt_maxes[i] >= 0 then
      levels[charged[i]] = min(max(levels[charged[i]] - costs[i], -EXACT_MAX), EXACT_MAX)
    end
  end
end

-- Answers the levels of a decided request, whose verdict is at `verdict_at`.
local function commit_charges(n, is_allowed, verdict_at)
  for i = 1, n do
    local number = charged[i]
    answer[verdict_at + 4 * i - 2] = levels[number]
    if costs[i] ~= 0 and (is_allowed or debt_maxes[i] >= 0) then
      changed[number] = true
    end
  end
end

-- Writes off debt above each charge's limit, and drops refunds above the capacity.
local function write_off(n)
  for i = 1, n do
    local number = charged[i]
    local cap, key = caps[number], KEYS[number + 1]
    local least = debt_maxes[i] >= 0 and min(-debt_maxes[i], cap)
    if least and levels[number] < least then
      levels[number], changed[number] = least, true
    end
    if costs[i] < 0 and levels[number] >= cap then
      dropped = dropped or {}
      dropped[key] = dropped[key] or levels[number] - cap
      levels[number], rems[number] = cap, 0
    end
  end
end

local function save_buckets()
  local keys, shapes, others = KEYS, ARGV[3], {}
  for i = 1, #stored do
    local bucket = buckets[i]
    if bucket then
      bucket.level, bucket.rem, bucket.dirty = levels[i], rems[i], bucket.dirty or changed[i]
      others[#others + 1] = bucket
    elseif changed[i] then
      local rate, cap, initial_level, initial_at = unpack_at('<dddd', shapes, i * 32 - 31)
      put(keys[i + 1], encode_plain(stored[i], levels[i], rems[i], since[i], rate, cap,
        absent_full_at(rate, cap, initial_level, initial_at), rate < 0 and initial_level or -1))
    end
  end
  save(others)
end
