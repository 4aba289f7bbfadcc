-- Token bucket arithmetic, and the prelude of every script on buckets. It must match `quota::bucket` exactly.
--
-- KEYS[1]    the meta key
-- KEYS[2..]  bucket keys
-- ARGV[1]    16 bytes: session and dataset, as at the start of the meta key. A replica has no session, and
--            sends minus the number of its edition instead.
-- ARGV[2]    '<dd': the range of store time in which this call may run. See ClockBounds::call_range.
-- ARGV[3]    for each bucket key, or once for all, '<dddd': the reserve's rate and cap; the level (negative:
--            full) and time of an absent bucket. A quota's rate is -1, less its standing allotment. Its
--            last two numbers are the window's end (negative: unknown) and start (0: too long ago for an
--            absent bucket to be full; EXACT_MAX - 1: prepaid credit). A sliding limit's rate is SLIDING,
--            and its last two numbers are those of its `Slide`.
--
-- An answer begins with a status letter:
--     K  success; the script's own answer follows
--     F  fenced: another session owns the buckets, or the data is gone. Nothing changed.
--     C  the clock is outside the time range. Nothing changed.
--     T  the gate (see publish.lua) does not admit a replica's edition. Nothing changed.
--     B  the meta key is behind a write that Redis has confirmed (see meta.lua). Nothing changed.
--
-- All numbers are integers below 2^53, which doubles hold exactly. They travel packed, never as text. A
-- script loads all its keys before its first write, so a failure to load changes nothing.
--
-- A stored bucket, in little-endian doubles unless stated otherwise:
--     always               level, settled_at, rate, cap, and the refill's remainder in 4 bytes
--     with a lease         session, seq, push, granted, burst, lease_rate, deadline, fenced_until
--     with a kept part     kept_burst, kept_rate, and 16 zero bytes
--     until refill starts  refills_from
--     from 0.2.0 or older  a lent rate and its end, which is read as refills_from
--
-- A lease that stays has its incarnation times PUSHES added to `push`. Its `deadline` is the region's as of
-- the bucket's last write. Without an incarnation, the deadline is the lease's own.
--
-- A lease with a deadline of EXACT_MAX is an allotment of a quota, and `burst` is its total. RESERVE_LOST is
-- added to a quota's remainder for `Bucket::is_reserve_lost`.
-- A rate below -1 marks a quota too: 0.2.0 wrote its policy and window there.

local EXACT_MAX = 9007199254740991
local SLIDING = 9007199254740992
local TOLERANCE = 250000
local STEP_BACK_MAX = 3000000
local KEEP_MAX = 100 * 365 * 86400 * 1000000
local KEEP_MARGIN = 10000000
local PLAIN_BYTES = 36
local LEASED_BYTES = 100
local KEPT_BYTES = 132
local LOG_END_BYTES = 25
local KEPT_IN_STORE = 61 * 60 * 1000000
local LEASE_MAX = 60000000
local PUSHES = 4294967296
local GATE_AT = 162
local LIVENESS_AT = 194
local RESERVE_LOST = 2147483648

local floor, min, max = math.floor, math.min, math.max
local pack, unpack_at, format = struct.pack, struct.unpack, string.format

-- Set by `enter`. Refill counts up to `now` and leases end by `late`, so a clock error favours denial.
local now, late, session, dataset_start, dataset_full
-- The region's liveness: the least stored `push` of its incarnation, and its deadline.
local live_push, live_until = 0, 0
local meta
-- The functions of slots.lua, once the call has met a sliding limit.
local slots, define_slots

-- Checks the session and the clock. Returns the status letter if the script must stop.
local function enter(needs_no_edition)
  meta = redis.call('GET', KEYS[1])
  if not meta then
    return 'F'
  end
  local lo, hi = unpack_at('<dd', ARGV[2])
  if string.sub(meta, 1, 16) ~= ARGV[1] then
    local minus_edition, dataset_id = unpack_at('<dd', ARGV[1])
    if minus_edition > 0 or dataset_id ~= unpack_at('<d', meta, 9) then
      return 'F'
    end
    if not needs_no_edition then
      if #meta < GATE_AT then
        return 'T'
      end
      local oldest, newest, _, last = unpack_at('<dddd', meta, GATE_AT)
      if -minus_edition < oldest or -minus_edition > newest or max(TIME, lo) > last then
        return 'T'
      end
    end
  end
  if TIME < lo - STEP_BACK_MAX or TIME > hi + TOLERANCE then
    return 'C'
  end
  now = max(min(TIME, hi), lo)
  late = max(TIME, now)
  local mark, _
  session, _, dataset_start, _, mark = unpack_at('<ddddB', meta)
  dataset_full = mark == 1
  if #meta >= LIVENESS_AT then
    live_push, live_until = unpack_at('<dd', meta, LIVENESS_AT)
    live_push = live_push * PUSHES
  end
end

-- The deadline of a stored lease under the region's liveness. See Bucket::extended.
local function extended(push, deadline, fenced_until)
  if push < live_push or push >= live_push + PUSHES then
    return deadline
  end
  local last = live_until < fenced_until and live_until or fenced_until
  return last > deadline and last or deadline
end

-- When the kept part of a stored lease ends. See Bucket::extended.
local function kept_until(push, fenced_until)
  local first = #meta > LIVENESS_AT + 16 and unpack_at('<d', meta, LIVENESS_AT + 16) or 0
  local is_kept = first > 0 and (floor(push / PUSHES) - first) % PUSHES <= (live_push / PUSHES - first) % PUSHES
  return is_kept and min(live_until + KEPT_IN_STORE, fenced_until) or 0
end

-- Returns the level and remainder after refilling at `rate` for `time`, up to `cap`. `rate * time` could be
-- inexact; each partial product is either exact or far above any cap.
local function accrued(level, rem, rate, time, cap)
  if rate > 0 and time > 0 then
    local us = time % 1000000
    local rate_low = rate % 1000000
    local low = rate_low * us + rem
    rem = low % 1000000
    level = level + rate * ((time - us) / 1000000) + (rate - rate_low) / 1000000 * us + (low - rem) / 1000000
  end
  if level >= cap then
    return cap, 0
  end
  return level, rem
end

local function accrue(bucket, rate, time, cap)
  bucket.level, bucket.rem = accrued(bucket.level, bucket.rem, rate, time, cap)
end

-- Refills up to the time `up_to`, at the reserve's rate plus the leased rate.
local function refill(bucket, reserve, leased_rate, up_to, cap)
  accrue(bucket, min(max(reserve, 0) + leased_rate, EXACT_MAX), up_to - bucket.settled_at, cap)
  bucket.settled_at = max(bucket.settled_at, up_to)
end

local function current_rate(bucket)
  return min(max(bucket.rate, 0) + bucket.lease_rate, EXACT_MAX)
end

-- Refills with the lease until `ends`, and shrinks it to `rest_burst` and `rest_rate` if that time has come.
local function run_lease(bucket, rate, cap, ends, rest_burst, rest_rate)
  local up_to = min(now, ends)
  local paused_until = min(up_to, bucket.refills_from)
  cap = min(cap + bucket.burst, EXACT_MAX)
  accrue(bucket, bucket.lease_rate, paused_until - bucket.settled_at, cap)
  bucket.settled_at = max(bucket.settled_at, paused_until)
  refill(bucket, rate, bucket.lease_rate, up_to, cap)
  if ends <= late then
    bucket.burst, bucket.lease_rate = rest_burst, rest_rate
  end
end

-- Advances a bucket to `now`, under the reserve `rate` and `cap`.
local function settle(bucket, rate, cap)
  if bucket.rate == rate and bucket.cap == cap and bucket.refills_from <= bucket.settled_at
    and (not bucket.seq
      or bucket.session == session and bucket.deadline > late and bucket.fenced_until > late)
  then
    -- Fast path for nearly all buckets. The code below gives the same result, with a dozen calls.
    accrue(bucket, min(max(rate, 0) + bucket.lease_rate, EXACT_MAX), now - bucket.settled_at,
      min(cap + bucket.burst, EXACT_MAX))
    bucket.settled_at = now > bucket.settled_at and now or bucket.settled_at
    return
  end
  local stayed, burst_before, rate_before = bucket.seq and bucket.incarnation > 0, bucket.burst, bucket.lease_rate
  if rate >= 0 then
    bucket.is_reserve_lost = nil
  elseif bucket.rate < 0 and cap ~= bucket.cap then
    if not bucket.is_reserve_lost then
      bucket.level = max(bucket.level + (cap - bucket.cap), -EXACT_MAX)
    end
    bucket.cap, bucket.dirty = cap, true
  end
  local min_rate, min_cap = min(bucket.rate, rate), min(bucket.cap, cap)
  if bucket.seq and bucket.session ~= session then
    local node = floor(session / 2 ^ 32) -- see SESSIONS_PER_NODE
    if bucket.deadline == EXACT_MAX or node > 0 and node == floor(bucket.session / 2 ^ 32) then
      bucket.session, bucket.seq, bucket.push = session, 0, 0
    else
      bucket.seq, bucket.burst, bucket.lease_rate = nil, 0, 0
    end
  end
  if bucket.seq then
    run_lease(bucket, min_rate, min_cap, bucket.deadline, bucket.kept_burst or 0, bucket.kept_rate or 0)
    if bucket.deadline <= late and bucket.kept_burst then
      run_lease(bucket, min_rate, min_cap, bucket.kept_until, 0, 0)
    end
    if bucket.fenced_until <= late and bucket.deadline ~= EXACT_MAX then
      bucket.seq, bucket.burst, bucket.lease_rate = nil, 0, 0
    end
  end
  if bucket.kept_burst and bucket.burst == 0 and bucket.lease_rate == 0 then
    bucket.kept_burst, bucket.kept_rate = nil, nil
  end
  if stayed and (bucket.burst ~= burst_before or bucket.lease_rate ~= rate_before) then
    -- The region has seen the lease end, so a later renewal must not bring it back.
    bucket.dirty = true
  end
  bucket.settled_at = max(bucket.settled_at, min(bucket.refills_from, now))
  refill(bucket, min_rate, 0, now, min(min_cap + bucket.burst, EXACT_MAX))
  if bucket.rate ~= rate or bucket.cap ~= cap then
    bucket.rate, bucket.cap, bucket.dirty = rate, cap, true
  end
end

-- The state of a bucket that is not stored.
local function absent(key, rate, cap, level, at)
  local bucket = {
    key = key, level = cap, rem = 0, settled_at = now, refills_from = now, rate = rate, cap = cap,
    burst = 0, lease_rate = 0,
  }
  if rate < 0 then
    if at <= 0 or not dataset_full and at <= dataset_start then
      bucket.level, bucket.is_reserve_lost = 0, true
    end
    return bucket
  end
  if dataset_full then
    if level >= 0 then
      bucket.level, bucket.refills_from = min(level, cap), at
    end
  elseif level >= 0 and at > dataset_start then
    local refilled = { level = 0, rem = 0 }
    accrue(refilled, rate, min(at, now) - dataset_start, EXACT_MAX)
    bucket.level, bucket.refills_from = min(level, refilled.level, cap), at
  else
    bucket.level, bucket.refills_from = 0, dataset_start
  end
  bucket.settled_at = min(bucket.refills_from, now)
  if bucket.level > 0 then
    bucket.refills_from = bucket.settled_at
  end
  return bucket
end

local function time_to_fill(level, rate, cap)
  if level >= cap then
    return 0
  end
  local time = rate > 0 and (cap - level) / rate * 1000000 or KEEP_MAX
  return time < KEEP_MAX and time or KEEP_MAX
end

-- See DatasetOrigin::absent_full_at. `level` and `at` are those of an absent bucket.
local function absent_full_at(rate, cap, level, at)
  if rate <= 0 then
    return 0
  end
  local after_loss = dataset_full and 0 or dataset_start + time_to_fill(0, rate, cap)
  return level < 0 and after_loss or max(after_loss, at + time_to_fill(level, rate, cap))
end

-- Returns the stored values of KEYS[2..last]. `last` defaults to the last key.
local function fetch(last)
  return (last or #KEYS) > 1 and redis.call('MGET', unpack(KEYS, 2, last)) or {}
end

-- Decodes and settles the bucket of KEYS[i + 1]. `value` is false if the bucket is absent.
local function read(i, value)
  local rate, cap, level, at = unpack_at('<dddd', ARGV[3], #ARGV[3] > 32 and i * 32 - 31 or 1)
  local with_log, reserve, log = value and #value % 2 == 1 and value, cap, nil
  value = with_log and string.sub(value, 1, string.byte(value, -1)) or value
  if rate == SLIDING then
    if not slots then
      define_slots()
    end
    log, rate, cap, level, at = slots.open(with_log, cap, level, at), 0, 0, -1, 0
  end
  local key, needed_until, bucket = KEYS[i + 1], absent_full_at(rate, cap, level, at)
  local standing = -1 - rate
  rate = standing > 0 and -1 or rate
  if not value then
    bucket = absent(key, rate, cap, level, at)
  else
    local size, old_level, since, old_rate, old_cap, rem = #value, unpack_at('<ddddI4', value)
    -- One constructor, because a growing table is rehashed repeatedly.
    if size < LEASED_BYTES then
      bucket = {
        key = key, level = old_level, settled_at = since, rate = old_rate, cap = old_cap, rem = rem,
        burst = 0, lease_rate = 0, refills_from = 0,
      }
    else
      local owner, seq, push, granted, burst, lease_rate, deadline, fenced_until =
        unpack_at('<dddddddd', value, PLAIN_BYTES + 1)
      bucket = {
        key = key, level = old_level, settled_at = since, rate = old_rate, cap = old_cap, rem = rem,
        burst = burst, lease_rate = lease_rate, refills_from = 0, session = owner, seq = seq,
        push = push % PUSHES, incarnation = (push - push % PUSHES) / PUSHES, granted = granted,
        deadline = extended(push, deadline, fenced_until), fenced_until = fenced_until, dirty = false,
      }
      if size >= KEPT_BYTES then
        bucket.kept_burst, bucket.kept_rate = unpack_at('<dd', value, LEASED_BYTES + 1)
        bucket.kept_until = kept_until(push, fenced_until)
      end
      if now < dataset_start and rate >= 0 then
        cap = 0 -- see Bucket::usable_shape
      end
    end
    if rem >= RESERVE_LOST then
      local gains_overshoot = at == EXACT_MAX - 1 and old_cap == 0 and cap > 0 -- see Bucket::load
      bucket.rem, bucket.is_reserve_lost = rem - RESERVE_LOST, not gains_overshoot
    end
    local rest = (size - PLAIN_BYTES) % 32 -- a lease and its kept part take multiples of 32 bytes
    if rest >= 16 then
      size, bucket.refills_from = size - 16, unpack_at('<d', value, size - 7)
    end
    if rest % 16 == 8 then
      bucket.refills_from = max(bucket.refills_from, (unpack_at('<d', value, size - 7)))
    end
  end
  bucket.absent_full_at = needed_until
  if rate < 0 and level >= 0 then
    bucket.window_end = level
  end
  settle(bucket, rate, cap)
  if standing > 0 and not bucket.seq and not bucket.is_reserve_lost then
    bucket.session, bucket.seq, bucket.push, bucket.granted, bucket.burst, bucket.deadline,
      bucket.fenced_until, bucket.incarnation = session, 0, 0, 0, standing, EXACT_MAX, now, 0
    bucket.level = min(bucket.level + standing, EXACT_MAX)
  end
  if log then
    bucket.log, bucket.cap, bucket.level = log, reserve, slots.level(log, bucket.burst)
  elseif with_log then
    -- See Bucket::load.
    bucket.unread_log = string.sub(with_log, #value + 1, -2)
    bucket.unread_until = unpack_at('<d', with_log, #with_log - LOG_END_BYTES + 1)
  end
  return bucket
end

-- Reads the buckets of KEYS[2..last]. A repeated key yields the same table.
local function load(last)
  local stored, buckets, by_key = fetch(last), {}, {}
  for i = 1, #stored do
    local key = KEYS[i + 1]
    by_key[key] = by_key[key] or read(i, stored[i])
    buckets[i] = by_key[key]
  end
  return buckets
end

-- The last two formatted TTLs. Most buckets of a limit get the same one, and a plan's limits alternate.
local last_ttl_ms, last_ttl_text, other_ttl_ms, other_ttl_text

local function put(key, keep_until, value)
  local ms = (keep_until - now + KEEP_MARGIN) / 1000
  ms = ms - ms % 1 + 1
  if ms ~= last_ttl_ms then
    local text = ms == other_ttl_ms and other_ttl_text or format('%d', ms)
    last_ttl_ms, last_ttl_text, other_ttl_ms, other_ttl_text = ms, text, last_ttl_ms, last_ttl_text
  end
  -- PSETEX and '%d' are faster than SET with PX and '%.0f'.
  redis.call('PSETEX', key, last_ttl_text, value)
end

-- Writes the changed buckets. A key lives until its bucket equals an absent one: full or past its window, and
-- past every lease that could be installed twice.
local function save(buckets)
  for i = 1, #buckets do
    local bucket = buckets[i]
    if bucket.dirty then
      bucket.dirty = nil
      if bucket.log then
        bucket.level, bucket.cap = 0, 0
      end
      local keep_until = bucket.window_end and max(bucket.window_end, now) or max(bucket.absent_full_at,
        max(bucket.settled_at, bucket.refills_from) + time_to_fill(bucket.level, bucket.rate, bucket.cap))
      local value = pack('<ddddI4', bucket.level, bucket.settled_at, bucket.rate, bucket.cap,
        bucket.is_reserve_lost and bucket.rem + RESERVE_LOST or bucket.rem)
      if bucket.seq then
        keep_until = max(keep_until, bucket.fenced_until)
        value = value .. pack('<dddddddd', bucket.session, bucket.seq,
          bucket.push + bucket.incarnation * PUSHES, bucket.granted, bucket.burst, bucket.lease_rate,
          bucket.deadline, bucket.fenced_until)
      end
      if bucket.kept_burst then
        value = value .. pack('<dddd', bucket.kept_burst, bucket.kept_rate, 0, 0)
      end
      if bucket.refills_from > now then
        value = value .. pack('<d', bucket.refills_from)
      end
      if bucket.log then
        keep_until, value = max(keep_until, bucket.log.last_at), slots.encode(bucket.log, value)
      elseif bucket.unread_log then
        keep_until, value = max(keep_until, bucket.unread_until), value .. bucket.unread_log .. pack('B', #value)
      end
      put(bucket.key, keep_until, value)
    end
  end
end
