-- Continues take.lua for batches that are not uniform. Follows debt.lua and usage.lua.

-- Plain buckets, by bucket number.
local levels, rems, since, rates, caps, changed = {}, {}, {}, {}, {}, {}
-- Buckets as tables: by bucket number, and as a list.
local buckets, others = {}, {}

-- Puts a bucket into the arrays if it is plain, and then returns its level.
local function load_plain(i)
  if buckets[i] then
    return
  end
  local rate, cap, initial_level, initial_at = unpack_at('<dddd', ARGV[3], i * 32 - 31)
  if stored[i] then
    levels[i], rems[i], since[i], rates[i], caps[i] = settle_plain(stored[i], rate, cap)
  else
    levels[i], rems[i], since[i], rates[i], caps[i] = settle_absent(rate, cap, initial_level, initial_at)
  end
  return levels[i]
end

-- Returns a bucket as a table, for any request off the fast path. A plain bucket leaves the arrays.
local function bucket_table(i)
  local bucket = buckets[i]
  if not bucket then
    bucket = read(i, stored[i])
    if levels[i] then
      bucket.level, bucket.rem, bucket.dirty = levels[i], rems[i], changed[i]
      levels[i], changed[i] = nil, nil
    end
    buckets[i], others[#others + 1] = bucket, bucket
  end
  return bucket
end

local answer, requests, offset = { 'K', pack('<d', now) }, ARGV[4], 1
local size, length, request = 2, #requests, 0
local has_usage = load_usage(#KEYS) < #KEYS
local charged, costs, fits, level, rem, debt_maxes = {}, {}, {}, {}, {}, {}

while offset <= length do
  local n, number, enforce, cost = string.byte(requests, offset)
  local allowed = 1
  offset = offset + 1
  if n == 1 then
    number, enforce, cost = unpack_at('<HBd', requests, offset)
  end
  size = size + 1
  if n == 1 and cost > 0 and enforce < 2 and (levels[number] or load_plain(number)) then
    offset = offset + 11
    local left, fit = levels[number], 0
    if cost <= left then
      left, fit = left - cost, 1
      levels[number], changed[number] = left, true
    end
    allowed = enforce == 1 and fit or 1
    answer[size] = pack('<BBddd', allowed, fit, left, rates[number], caps[number])
  else
    local has_unconditional, has_refund = false, false
    for i = 1, n do
      local must_leave = 0
      number, enforce, cost, offset = unpack_at('<HBd', requests, offset)
      debt_maxes[i], has_refund = -1, has_refund or cost < 0
      if enforce >= 2 then
        enforce = enforce - 2
        must_leave, debt_maxes[i], offset = unpack_at('<dd', requests, offset)
        has_unconditional = has_unconditional or debt_maxes[i] >= 0
      end
      local bucket = bucket_table(number)
      charged[i], costs[i], level[i], rem[i] = bucket, cost, bucket.level, bucket.rem
      fits[i] = (cost < 0 or cost + must_leave <= bucket.level) and 1 or 0
      if fits[i] == 1 or debt_maxes[i] >= 0 then
        charge(bucket, cost)
      end
      if fits[i] == 0 and enforce == 1 then
        allowed = 0
      end
    end
    for i = n, 1, -1 do
      local bucket = charged[i]
      if allowed == 0 then
        bucket.level, bucket.rem = level[i], rem[i]
      elseif (fits[i] == 1 or debt_maxes[i] >= 0) and costs[i] ~= 0 then
        bucket.dirty = true
      end
    end
    if allowed == 0 and has_unconditional then
      take_unconditional(charged, costs, debt_maxes, n)
    end
    local bucket = charged[1]
    if n == 0 then
      answer[size] = pack('B', allowed)
    else
      -- Pack the verdict with the first charge, because creating a string costs more than filling it.
      answer[size] = pack('<BBddd', allowed, fits[1], bucket.level, current_rate(bucket),
        min(bucket.cap + bucket.burst, EXACT_MAX))
    end
    for i = 2, n do
      bucket = charged[i]
      size = size + 1
      answer[size] =
        pack('<Bddd', fits[i], bucket.level, current_rate(bucket), min(bucket.cap + bucket.burst, EXACT_MAX))
    end
    if has_unconditional or has_refund then
      write_off(charged, costs, debt_maxes, n)
    end
  end
  if has_usage then
    size, request = size + 1, request + 1
    answer[size] = count_usage(request, allowed == 1)
  end
end
for i = 1, #stored do
  if changed[i] then
    local rate, cap, initial_level, initial_at = unpack_at('<dddd', ARGV[3], i * 32 - 31)
    put(KEYS[i + 1], encode_plain(stored[i], levels[i], rems[i], since[i], rate, cap,
      absent_full_at(rate, cap, initial_level, initial_at), rate < 0 and initial_level or -1))
  end
end
save(others)
save_usage()
return table.concat(answer)
