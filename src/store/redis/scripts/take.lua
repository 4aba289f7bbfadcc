-- Decides a batch of requests on token buckets, in order. Each request takes all of its charges or none.
-- Follows core.lua. This file handles uniform batches; all others continue in take_mixed.lua.
--
-- ARGV[4]  for each request 'B': the number of charges; for each charge '<HBd': bucket number (from 1), flags
--          (1: enforced, 2: debt fields follow), cost (0 reads, negative refunds). The debt fields are '<dd':
--          the level that the charge must leave, and the debt limit of an unconditional charge (else -1).
-- Answer   K, '<d': now; for each request 'B': allowed; for each charge '<Bddd': fits, and the new level,
--          rate and cap. A level above the cap shows the dropped part of a refund.
--
-- In a uniform batch each request has one enforced charge, all with the same cost and reserve:
--
-- ARGV[3]  one reserve for all buckets, without an initial level
-- ARGV[4]  '<d': the cost
-- ARGV[5]  for each request 'B': its bucket number
-- Answer   K, '<d': now; for each request '<d': the new level, or -1 - level if denied; then for each request
--          whose bucket is not plain '<BBddd': request number (from 1), fits, level, rate, cap
local refusal = enter()
if refusal then
  return refusal
end
-- Nearly all buckets are plain: absent, or stored under their current reserve without a lease, loan or debt.
-- They use the arithmetic of core.lua on arrays, because a table for each would cost more than all the rest.
local stored = fetch()

-- Returns the level, remainder and time of a stored bucket, or nothing if it is not plain.
local function settle_plain(value, rate, cap)
  if #value ~= PLAIN_BYTES then
    return
  end
  local level, at, old_rate, old_cap, rem = unpack_at('<ddddI4', value)
  if rate >= 0 and rate == old_rate and cap == old_cap and level >= 0 then
    level, rem = accrued(level, rem, rate, now - at, cap)
    return level, rem, now > at and now or at
  end
end

-- Like `settle_plain`, for an absent bucket.
local function settle_absent(rate, cap, initial_level)
  if rate < 0 or initial_level >= 0 then
    return
  end
  if generation_full then
    return cap, 0, now
  end
  if generation_refills <= now then
    local level, rem = accrued(0, 0, rate, now - generation_refills, cap)
    return level, rem, now
  end
end

local function take_uniform(cost)
  local levels, rems, since, changed = {}, {}, {}, {}
  local others, buckets, details = {}, {}, {}
  local rate, cap = unpack_at('<dd', ARGV[3])
  local new_level, new_rem = settle_absent(rate, cap, -1)
  for i = 1, #stored do
    local value = stored[i]
    if value then
      levels[i], rems[i], since[i] = settle_plain(value, rate, cap)
    else
      levels[i], rems[i], since[i] = new_level, new_rem, now
    end
    if not levels[i] then
      local bucket = read(i, value)
      buckets[i], others[#others + 1] = bucket, bucket
    end
  end
  local answer = { string.byte(ARGV[5], 1, -1) }
  for k = 1, #answer do
    local i = answer[k]
    local left, bucket = levels[i], buckets[i]
    if bucket then
      local fits = cost <= bucket.level
      if fits then
        bucket.level, bucket.dirty = bucket.level - cost, true
      end
      answer[k] = 0
      details[#details + 1] = pack('<BBddd', k, fits and 1 or 0, bucket.level, current_rate(bucket),
        min(bucket.cap + bucket.burst, EXACT_MAX))
    elseif cost <= left then
      left = left - cost
      levels[i], changed[i], answer[k] = left, true, left
    else
      answer[k] = -1 - left
    end
  end
  -- Absent buckets mostly end in the same state, so reuse the encoded value.
  local needed_until, last, keep_until, value = absent_full_at(rate, cap, -1), -1
  for i = 1, #stored do
    if changed[i] then
      local left, at = levels[i], since[i]
      if stored[i] or left ~= last then
        last = stored[i] and -1 or left
        keep_until = max(at + time_to_fill(left, rate, cap), needed_until)
        value = pack('<ddddI4', left, at, rate, cap, rems[i])
      end
      put(KEYS[i + 1], keep_until, value)
    end
  end
  save(others)
  return 'K' .. pack('<d' .. string.rep('d', #answer), now, unpack(answer)) .. table.concat(details)
end

if ARGV[5] then
  return take_uniform((unpack_at('<d', ARGV[4])))
end
