-- Decides a batch of requests on token buckets, in order. Each request takes all of its charges or none.
-- Follows core.lua. This file handles uniform batches; all others continue in take_mixed.lua.
--
-- ARGV[4]  for each request 'B': the number of charges; for each charge '<HBd': bucket number (from 1), flags
--          (1: enforced, 2: debt fields follow), cost (0 reads, negative refunds). The debt fields are '<dd':
--          the level that the charge must leave, and the debt limit of an unconditional charge (else -1).
-- Answer   K, and doubles: now; for each request whether it is allowed; for each charge whether it fits, and
--          the new level, rate and cap. A level above the cap shows the dropped part of a refund. Each
--          request goes on with the answers of take_counts.lua, take_slots.lua, receipts.lua and usage.lua.
--
-- Their keys and arguments may follow. An argument that is not needed is empty.
--
-- In a uniform batch each request is one enforced charge and no more, all with the same cost and reserve:
--
-- ARGV[3]  one reserve for all buckets
-- ARGV[4]  '<d': the cost
-- ARGV[5]  for each bucket 'B': the number of its requests
-- Answer   K, '<d': now; for each bucket '<ddd': its level before the first request, its rate and its cap.
--          A sliding limit then has '<dd' for each bucket: the times of the last request's `SlotOutcome`.
local refusal = enter()
if refusal then
  return refusal
end
-- Nearly all buckets are plain: absent, or stored under their current reserve, and with no
-- lease or a live one. They use the arithmetic of core.lua on bare numbers, because a table for each would
-- cost more than all the rest.
local stored = fetch(ARGV[7] and #ARGV[3] / 32 + 1)
-- Redis blocks while it removes expired keys, and those of a flood would expire as fast as they came. So a
-- call with several buckets keeps its token buckets for up to 30 s longer. The clock's last digits choose.
local linger = #stored > 1 and now % 31 * 1000000 or 0

-- Returns the level, remainder, time, rate and cap of a stored bucket, or nothing if it is not plain. The
-- rate and cap include the lease.
local function settle_plain(value, rate, cap)
  local size, stored_rate, shown_rate = #value, rate < 0 and -1 or rate, rate < 0 and 0 or rate
  if size == PLAIN_BYTES and rate == stored_rate then
    local level, at, old_rate, old_cap, rem = unpack_at('<ddddI4', value)
    if rate == old_rate and cap == old_cap and rem < RESERVE_LOST then
      level, rem = accrued(level, rem, rate, now - at, cap)
      return level, rem, now > at and now or at, shown_rate, cap
    end
  elseif (size == LEASED_BYTES or size == KEPT_BYTES) and (now >= dataset_start or rate < 0) then
    local level, at, old_rate, old_cap, rem, owner, _, push, _, burst, lease_rate, deadline, fenced_until =
      unpack_at('<ddddI4dddddddd', value)
    local holds = deadline == EXACT_MAX or fenced_until > late
      and (deadline > late or extended(push, deadline, fenced_until) > late or burst == 0 and lease_rate == 0)
    if not holds and size == KEPT_BYTES then
      local kept_burst, kept_rate = unpack_at('<dd', value, LEASED_BYTES + 1)
      holds = burst == kept_burst and lease_rate == kept_rate and kept_until(push, fenced_until) > late
    end
    if holds and owner == session and stored_rate == old_rate and cap == old_cap and rem < RESERVE_LOST
      and shown_rate + lease_rate < EXACT_MAX and cap + burst < EXACT_MAX
    then
      level, rem = accrued(level, rem, shown_rate + lease_rate, now - at, cap + burst)
      return level, rem, now > at and now or at, shown_rate + lease_rate, cap + burst
    end
  end
end

-- Like `settle_plain`, for an absent bucket. The arguments are those of its reserve.
local function settle_absent(rate, cap, level, at)
  if rate < 0 then
    if at > 0 and (dataset_full or at > dataset_start) then
      cap = min(cap + (-1 - rate), EXACT_MAX)
      return cap, 0, now, 0, cap
    end
  elseif level < 0 and dataset_full then
    return cap, 0, now, rate, cap
  elseif level < 0 and dataset_start <= now then
    local refilled, rem = accrued(0, 0, rate, now - dataset_start, cap)
    return refilled, rem, now, rate, cap
  end
end

-- Returns how long to keep a plain bucket, and its value, as `save` would write them but for `linger`. `old`
-- is its stored value, and `needed_until` is `absent_full_at`. `window_end` is negative unless a quota's is
-- known.
local function encode_plain(old, level, rem, at, rate, cap, needed_until, window_end)
  local keep_until
  if window_end >= 0 then
    keep_until = window_end > now and window_end or now
  else
    keep_until = at + time_to_fill(level, rate, cap)
    keep_until = (keep_until > needed_until and keep_until or needed_until) + linger
  end
  if rate < -1 and not old then
    return keep_until,
      pack('<ddddI4dddddddd', level, at, -1, cap, rem, session, 0, 0, 0, -1 - rate, 0, EXACT_MAX, now)
  end
  rate = rate < 0 and -1 or rate
  if not old or #old == PLAIN_BYTES then
    return keep_until, pack('<ddddI4', level, at, rate, cap, rem)
  end
  local owner, seq, push, granted, burst, lease_rate, deadline, fenced_until =
    unpack_at('<dddddddd', old, PLAIN_BYTES + 1)
  keep_until = keep_until > fenced_until and keep_until or fenced_until
  local is_kept = #old == KEPT_BYTES
  return keep_until, pack(is_kept and '<ddddI4ddddddddc32' or '<ddddI4dddddddd', level, at, rate, cap, rem,
    owner, seq, push, granted, burst, lease_rate, extended(push, deadline, fenced_until), fenced_until,
    is_kept and string.sub(old, LEASED_BYTES + 1))
end

-- A uniform batch. The buckets are independent, so each takes all its requests at once. That of a sliding
-- limit continues in take_sliding.lua.
if #ARGV == 5 and unpack_at('<d', ARGV[3]) ~= SLIDING then
  local cost = unpack_at('<d', ARGV[4])
  local rate, cap, initial_level, initial_at = unpack_at('<dddd', ARGV[3])
  local needed_until = absent_full_at(rate, cap, initial_level, initial_at)
  local window_end = rate < 0 and initial_level or -1
  local requests, answer, keep_untils, values, others = { string.byte(ARGV[5], 1, -1) }, {}, {}, {}, {}
  -- Absent buckets mostly end in the same state, so they reuse the encoded value of the last one.
  local last_absent, last_left
  for i = 1, #stored do
    local old, bucket = stored[i], nil
    local level, rem, at, shown_rate, shown_cap
    if old then
      level, rem, at, shown_rate, shown_cap = settle_plain(old, rate, cap)
    else
      level, rem, at, shown_rate, shown_cap = settle_absent(rate, cap, initial_level, initial_at)
    end
    if not level then
      bucket = read(i, old)
      level, shown_rate, shown_cap =
        bucket.level, current_rate(bucket), min(bucket.cap + bucket.burst, EXACT_MAX)
    end
    answer[3 * i - 2] = level
    answer[3 * i - 1] = shown_rate
    answer[3 * i] = shown_cap
    local left = level
    for _ = 1, requests[i] do
      left = cost <= left and left - cost or left
    end
    if bucket then
      bucket.level, bucket.dirty, others[#others + 1] = left, bucket.dirty or left < level, bucket
    elseif not old and left == last_left then
      keep_untils[i], values[i] = keep_untils[last_absent], values[last_absent]
    elseif left < level then
      keep_untils[i], values[i] = encode_plain(old, left, rem, at, rate, cap, needed_until, window_end)
      if not old then
        last_absent, last_left = i, left
      end
    end
  end
  for i = 1, #stored do
    if values[i] then
      put(KEYS[i + 1], keep_untils[i], values[i])
    end
  end
  save(others)
  return 'K' .. pack('<d' .. string.rep('d', #answer), now, unpack(answer))
end
