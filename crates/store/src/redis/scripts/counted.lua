-- The arithmetic and storage of *counted limits*: sliding-window counters, sliding-window logs and *permits*
-- (the slots of a concurrency limit). A *count* is the state of one such limit's bucket. Concatenated after
-- core.lua, and must match `quota::counted` exactly.
--
-- Amounts are whole tokens, up to 2^32. A key lives until nothing in it counts any more. By kind, it holds:
--     1 counters  a string, '<ddd': the current window's start, the previous count, the current count
--     2 log       a sorted set with a member for each admission time, scored by that time. The member is
--                 '>dd': the running sum before and after.
--     3 permits   a sorted set with a member for each permit in use, scored by its expiry. The member is
--                 the 16-byte permit id and '<I4', the permit's number. The region's lease of permits is
--                 a separate bucket without rate or level.
--
-- The amounts in a loaded count:
--     stored        in Redis and still counting, minus refunds
--     carried       the weighted count of the previous window
--     added         added by this call
--     this_request  the part of `added` that belongs to the current request
--
-- Actions: 0 count, 1 acquire, 2 renew, 3 release, 4 forget, 5 reinstate.

local COUNTERS, LOG, PERMITS = 1, 2, 3
local WEIGHT_SCALE = 1048576
local UNITS_MAX = 4294967296
local UNIT = 1000000
local NEW_LIFETIME_DIVISOR = 4
local PERMIT_LEASE_MAX = 656900000

local call = redis.call

local function text(x)
  return string.format('%.0f', x)
end

-- Integer division of non-negative numbers.
local function div(x, den)
  return (x - x % den) / den
end

local function div_up(x, den)
  return div(x + den - 1, den)
end

-- For sliding-window counters: the unit of time in which a window is weighted, and the number of units in a
-- window.
local function units(span)
  local unit = max(div_up(span, UNITS_MAX), 1)
  return unit, max(div(span, unit), 1)
end

local function carried(count)
  local left = count.span - max(now - count.start, 0)
  local unit, unit_count = units(count.span)
  local parts = min(div_up(div_up(left, unit) * WEIGHT_SCALE, unit_count), WEIGHT_SCALE)
  return div_up(count.previous * parts, WEIGHT_SCALE)
end

-- The most time that may remain in a window for the previous window's count to weigh at most `target`.
local function time_left_for_weight(counted, target, span)
  if counted <= target then
    return span
  end
  local unit, unit_count = units(span)
  local parts = div(target * WEIGHT_SCALE, counted)
  return min(div(parts * unit_count, WEIGHT_SCALE) * unit, span)
end

local function counters_until_at_most(count, target)
  local window_end, current = count.start + count.span, count.stored + count.added - count.this_request
  local at
  if current <= target then
    at = window_end - time_left_for_weight(count.previous, target - current, count.span)
  else
    at = window_end + count.span - time_left_for_weight(current, target, count.span)
  end
  return max(at - now, 0)
end

-- For sliding-window logs: the entry at `rank`, as its running sums before and after, its time and its set
-- member. Unexpired entries start at the count's sum `base`.
local function log_entry(key, rank)
  local found = call('ZRANGE', key, rank, rank, 'WITHSCORES')
  if not found[1] then
    return nil
  end
  local before, after = unpack_at('>dd', found[1])
  return before, after, tonumber(found[2]), found[1]
end

-- The time of the log entry with which the running sum of admitted tokens reached `sum`.
local function time_of_sum(count, sum)
  local low = call('ZCOUNT', count.key, '-inf', text(now - count.span))
  local _, first, oldest = log_entry(count.key, low)
  if first and first >= sum then
    return oldest
  end
  local high = call('ZCARD', count.key) - 1
  while low < high do
    local middle = div(low + high, 2)
    local _, after = log_entry(count.key, middle)
    if after >= sum then
      high = middle
    else
      low = middle + 1
    end
  end
  local _, _, at = log_entry(count.key, low)
  return at
end

-- The time of the log's newest admission, or nil if there is none.
local function newest(count)
  local at = count.newest
  if count.stored == 0 then
    at = nil
  elseif count.stored < count.loaded then
    at = time_of_sum(count, count.base + count.stored)
  end
  if count.added > 0 then
    at = max(late, at or 0)
  end
  return at
end

local function log_until_expired(count, need)
  if need <= 0 then
    return 0
  end
  if need <= count.stored then
    return time_of_sum(count, count.base + need) + count.span - now
  end
  return newest(count) + count.span - now
end

local function permits_until_expired(count, need)
  if need <= 0 then
    return 0
  end
  local rank = call('ZCOUNT', count.key, '-inf', text(now)) + need - 1
  local found = call('ZRANGE', count.key, rank, rank, 'WITHSCORES')
  return found[2] and tonumber(found[2]) - now or 0
end

-- The time until the count is at most `target`, not counting the current request.
local function until_at_most(count, target)
  if count.kind == COUNTERS then
    return counters_until_at_most(count, target)
  end
  local need = count.stored + count.added - count.this_request - target
  if count.kind == LOG then
    return log_until_expired(count, need)
  end
  return permits_until_expired(count, need)
end

-- How much of the limit the region may use now, without leased permits.
local function own_limit(count)
  return now < count.capped_until and min(count.limit, count.cap) or count.limit
end

-- How many leased permits may be newly acquired: none if the lease is about to end.
local function leased_for_new(count)
  return count.leased_until - late >= div(count.span, NEW_LIFETIME_DIVISOR) and count.leased or 0
end

-- The time until `cost` more fits, or -1 for never.
local function wait(count, cost)
  local wanted, leased = count.this_request + cost, leased_for_new(count)
  local function under(limit)
    limit = limit + leased
    return wanted <= limit and until_at_most(count, limit - wanted) or -1
  end
  if now >= count.capped_until then
    return under(count.limit)
  end
  local capped_for = count.capped_until - now
  local sooner = under(min(count.limit, count.cap))
  if sooner >= 0 and sooner < capped_for then
    return sooner
  end
  local later = under(count.limit)
  return later >= 0 and max(later, capped_for) or -1
end

-- The time at which everything in the count has expired.
local function expires_at(count)
  if count.kind == COUNTERS then
    if count.stored + count.added > 0 then
      return count.start + 2 * count.span
    end
    return count.previous > 0 and count.start + count.span or 0
  end
  if count.kind == LOG then
    local at = newest(count)
    return at and at + count.span or 0
  end
  local last = call('ZRANGE', count.key, -1, -1, 'WITHSCORES')
  return last[2] and tonumber(last[2]) or 0
end

-- Reads the counted limits in KEYS[first..last].
--
-- ARGV[5] holds '<BddddddB' for each: the kind; limit, span, capped_until, cap, loss_span and whole of its
-- `Allowance`; 1 if it may have a lease, plus 2 if it stays usable after a loss of data. The leases are in
-- `leases`, in order, after the first `skip` elements.
local function load_counts(first, leases, skip, last)
  local counts, offset = {}, 1
  for i = first, last or #KEYS do
    local count = {
      key = KEYS[i], carried = 0, stored = 0, added = 0, this_request = 0, leased = 0, leased_until = 0,
    }
    local loss_span, whole, flags
    count.kind, count.limit, count.span, count.capped_until, count.cap, loss_span, whole, flags, offset =
      unpack_at('<BddddddB', ARGV[5], offset)
    if flags % 2 == 1 then
      skip = skip + 1
      local lease = leases[skip]
      if lease.seq and lease.deadline > late then
        count.leased = min(floor(lease.burst / UNIT), max(whole - count.limit, 0))
        count.leased_until = lease.deadline
      end
    end
    local loss_ends = dataset_start + max(count.span, loss_span)
    if not dataset_full and flags < 2 and now < loss_ends then
      count.cap, count.capped_until = 0, max(count.capped_until, loss_ends)
    end
    if count.kind == COUNTERS then
      local value = call('GET', count.key)
      count.start, count.previous = 0, 0
      if value then
        count.start, count.previous, count.stored = unpack_at('<ddd', value)
      end
      local start = now - now % count.span
      if start > count.start then
        count.previous = start == count.start + count.span and count.stored or 0
        count.stored, count.start = 0, start
      end
      count.carried = carried(count)
    elseif count.kind == LOG then
      local _, after, at = log_entry(count.key, -1)
      if at and at > now - count.span then
        local oldest = call('ZRANGEBYSCORE', count.key, text(now - count.span + 1), '+inf', 'LIMIT', 0, 1)
        count.base, count.newest = unpack_at('>d', oldest[1]), at
        count.stored = after - count.base
      end
      count.loaded = count.stored
    else
      count.stored = call('ZCOUNT', count.key, text(now + 1), '+inf')
    end
    counts[i - first + 1] = count
  end
  return counts
end

-- Iterates over the sorted-set members of the `cost` permits that one caller holds under `permit_id`.
local function members(permit_id, cost)
  local i = 0
  return function()
    i = i + 1
    if i <= cost then
      return permit_id .. pack('<I4', i)
    end
  end
end

-- The remaining lifetime of the permits under `permit_id`, or nil unless exactly `cost` of them are live.
local function time_left(count, permit_id, cost)
  local ends
  for member in members(permit_id, cost) do
    ends = call('ZSCORE', count.key, member)
    if not ends then
      return nil
    end
  end
  if not ends or call('ZSCORE', count.key, permit_id .. pack('<I4', cost + 1)) then
    return nil
  end
  ends = tonumber(ends)
  return ends > now and ends - now or nil
end

-- The unused part of the limit. Negative means debt, which permits never have.
local function remaining(count)
  local left = own_limit(count) + count.leased - count.carried - count.stored - count.added
  return count.kind == PERMITS and max(left, 0) or left
end

-- Adds a cost without checking that it fits. A negative cost is a refund.
-- Returns the part of a refund that found nothing to undo.
local function add_cost(count, cost)
  count.touched = true
  if cost > 0 then
    count.this_request, count.added = count.this_request + cost, count.added + cost
    return 0
  end
  local undone = min(-cost, count.added)
  local left = count.stored - (-cost - undone)
  count.this_request, count.added = max(count.this_request + cost, 0), count.added - undone
  count.stored = max(left, 0)
  return max(-left, 0)
end

-- Applies those charges of a denied request that are taken regardless (the unconditional ones).
local function count_unconditional(count_charges)
  for i = 1, #count_charges do
    local count_charge = count_charges[i]
    if count_charge.debt_max >= 0 and count_charge.cost ~= 0 then
      add_cost(count_charge.count, count_charge.cost)
      count_charge.count.dirty = true
    end
  end
  for i = 1, #count_charges do
    count_charges[i].count.this_request = 0
  end
end

-- Writes off debt above each charge's limit: see CountState::write_off. Also updates the wait of
-- unconditional charges that did not fit.
local function write_off_counts(count_charges)
  for i = 1, #count_charges do
    local count_charge = count_charges[i]
    local count = count_charge.count
    local debt_max = count_charge.debt_max
    local excess = debt_max >= 0 and min(-remaining(count) - debt_max, count_charge.cost) or 0
    if excess > 0 then
      local undone = min(excess, count.added)
      count.added, count.stored, count.dirty =
        count.added - undone, max(count.stored - (excess - undone), 0), true
    end
  end
  for i = 1, #count_charges do
    local count_charge = count_charges[i]
    if count_charge.debt_max >= 0 and count_charge.fits == 0 then
      count_charge.wait = wait(count_charge.count, count_charge.cost)
    end
  end
end

-- Checks one charge on a counted limit, and applies it in memory if it fits.
--
-- Returns 1 if it fits or else 0, then the wait until it fits. For a refund it also returns the part that
-- found nothing to undo. A `debt_max` of -1 allows no debt.
local function check_count(count, action, cost, permit_id, debt_max)
  local limit = own_limit(count)
  local used = count.carried + count.stored + count.added
  if action == 4 then -- forget
    if count.kind == PERMITS then
      return 1, -1
    end
    cost = -cost
    if used + cost < count.carried then
      count.touched = true
      count.previous, count.carried, count.stored, count.added = 0, 0, max(used + cost, 0), 0
    elseif cost ~= 0 then
      add_cost(count, cost)
    end
    return 1, -1
  elseif action == 5 then -- reinstate
    return 1, -1
  elseif count.kind == PERMITS and action >= 2 then -- renew or release
    local left = time_left(count, permit_id, cost)
    if not left then
      return 0, -1
    end
    if action == 2 then -- renew
      if used > limit + count.leased then
        return 0, left
      end
      return 1, -1
    end
    count.stored = max(count.stored - cost, 0)
    return 1, -1
  end
  local available = limit + leased_for_new(count) - used
  if cost > 0 and cost > available or cost == 0 and available < 0 and count.kind ~= PERMITS then
    local delay = wait(count, cost)
    if debt_max >= 0 and cost > 0 then
      add_cost(count, cost)
    end
    return 0, delay
  end
  if cost ~= 0 and not (count.kind == PERMITS and action == 0) then -- a plain count takes no permits
    return 1, -1, add_cost(count, cost)
  end
  return 1, -1
end

-- When permits that are being acquired or renewed expire. Only as many as the region may use without a lease
-- can outlast its lease.
local function expiry_for(count, action, cost, permit_id)
  local expiry = late + count.span
  if count.leased <= 0 then
    return expiry
  end
  local before = action == 2 and tonumber(call('ZSCORE', count.key, permit_id .. pack('<I4', 1)) or 0) or 0
  local later = call('ZCOUNT', count.key, text(count.leased_until + 1), '+inf')
  if before > count.leased_until then
    later = later - cost
  end
  if later + cost <= own_limit(count) then
    return expiry
  end
  return max(min(expiry, count.leased_until), before)
end

local memory_checked = false

-- Fails the script if Redis is out of memory. Redis refuses only a script's first write, and lets removals
-- pass, so this write must precede any removal. It changes nothing, because KEYS[1] exists.
local function check_memory()
  if not memory_checked then
    call('SET', KEYS[1], '', 'NX')
    memory_checked = true
  end
end

-- Writes an allowed action on permits to Redis. Returns the permits' lifetime. A positive `promised` is the
-- lifetime already promised to their holder, and is used as it is.
local function apply_permits(count, action, cost, permit_id, promised)
  check_memory()
  if action == 4 then -- forget
    call('DEL', count.key)
    count.stored, count.added = 0, 0
    return 0
  end
  call('ZREMRANGEBYSCORE', count.key, '-inf', text(now))
  local ends = action == 3 and late or promised > 0 and late + promised
    or expiry_for(count, action, cost, permit_id)
  for member in members(permit_id, cost) do
    if action == 3 then -- release
      call('ZREM', count.key, member)
    else
      call('ZADD', count.key, text(ends), member)
    end
  end
  count.stored, count.added = call('ZCOUNT', count.key, text(now + 1), '+inf'), 0
  local keep_until = expires_at(count)
  if keep_until > 0 then
    call('PEXPIRE', count.key, text(floor((keep_until - now + KEEP_MARGIN) / 1000) + 1))
  end
  return max(ends - late, 0)
end

local function save_counters(count)
  local keep_until = expires_at(count)
  if keep_until == 0 then
    check_memory()
    call('DEL', count.key)
    return
  end
  local value = pack('<ddd', count.start, count.previous, count.stored + count.added)
  call('SET', count.key, value, 'PX', text(floor((keep_until - now + KEEP_MARGIN) / 1000) + 1))
end

local function save_log(count)
  local key = count.key
  check_memory()
  call('ZREMRANGEBYSCORE', key, '-inf', text(now - count.span))
  local sum = (count.base or 0) + count.stored
  local before, after, at, member = log_entry(key, -1)
  while before and after > sum do
    call('ZREM', key, member)
    if before < sum then
      call('ZADD', key, text(at), pack('>dd', before, sum))
    end
    before, after, at, member = log_entry(key, -1)
  end
  if count.added > 0 then
    local new_before, new_after = sum, sum + count.added
    if not at then
      at, new_before, new_after = late, 0, count.added
    elseif at >= late then
      call('ZREM', key, member)
      new_before = before
    else
      at = late
    end
    call('ZADD', key, text(at), pack('>dd', new_before, new_after))
  end
  -- A set that was briefly empty has lost its TTL.
  if at then
    call('PEXPIRE', key, text(floor((at + count.span - now + KEEP_MARGIN) / 1000) + 1))
  end
end

-- Writes the changed counters and logs. `apply_permits` has already written the permits.
local function save_counts(counts)
  for i = 1, #counts do
    local count = counts[i]
    if count.dirty then
      if count.kind == COUNTERS then
        save_counters(count)
      elseif count.kind == LOG then
        save_log(count)
      end
    end
  end
end
