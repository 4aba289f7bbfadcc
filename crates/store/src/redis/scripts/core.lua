-- Token bucket arithmetic, and the prelude of every script on buckets. It must match `quota::bucket` exactly.
--
-- The *meta key* records which daemon owns the buckets. A *dataset* is the store's data since it was last
-- empty, and a *session* is one daemon's exclusive use of it. A bucket's *reserve* is the part of its limit
-- that the region may spend without a lease. Its *overdraft* is the part that only `approximate` mode may
-- spend. The region's *liveness* is the shared deadline of its leases, and an *incarnation* is one unbroken
-- stretch of it. A lease's *kept part* outlasts the liveness. A *replica* is a further daemon of the region,
-- and its *edition* is its version of the policies.
--
-- KEYS[1]    the meta key
-- KEYS[2..]  bucket keys
-- ARGV[1]    16 bytes: session and dataset, as at the start of the meta key. A replica has no session, and
--            sends minus the number of its edition instead.
-- ARGV[2]    '<dd': the range of store time in which this call may run. If its end is negated, the call
--            counts as run at its start. See ClockBounds::call_range. A sequence number may follow: see
--            numbers.lua.
-- ARGV[3]    for each bucket key, or once for all, '<ddddddd': the reserve's rate, cap and overdraft; the
--            count of its `CapacityMoves`; the level and time of an absent bucket; the pool of those moves.
--            A negative level means full. The time is then that of `AbsentBucket::Changed`, or 0, and the
--            level is -1 less the rate of those moves.
--            A quota's rate is -1, less its standing allotment. In place of level and time it has the
--            window's end (negative: unknown) and start (0: too long ago for an absent bucket to be full;
--            EXACT_MAX - 1: prepaid credit). A sliding limit's rate is SLIDING, and it has the two numbers of
--            its `SlotExpiry` there.
--
-- An answer begins with a status letter:
--     K  success; the script's own answer follows
--     F  fenced: another session owns the buckets, or the data is gone. Nothing changed.
--     C  the clock is outside the time range. Nothing changed.
--     T  the gate (see publish.lua) does not admit a replica's edition. Nothing changed.
--     H  a recovery blocks the replica, or it is not admitted (see enrol.lua). Nothing changed.
--     B  the server lacks a call that it has answered (see numbers.lua). Nothing changed.
--     D  the server has run this call before. Nothing changed.
--
-- All numbers are integers below 2^53, which doubles hold exactly. They travel packed, never as text. A
-- script loads all its keys before its first write, so a failure to load changes nothing.
--
-- A stored bucket, in little-endian doubles unless stated otherwise:
--     always               level, advanced_to, rate, cap, and the refill's remainder in 4 bytes
--     with a lease         session, seq, push, granted, burst, lease_rate, deadline, fenced_until
--     with a kept part     kept_burst, kept_rate, and 16 zero bytes
--     until refill starts  refills_from
--     with an overdraft    a token bucket's note: minus what is held of it, and minus what is missing
--     from 0.2.0 or older  instead a lent rate and its end, which is read as refills_from
--     with `CapacityMoves` their count in 4 bytes, and their pool
--
-- Releases up to 0.5.0 take the note for a lent rate that has ended, and never run beside `CapacityMoves`.
--
-- A lease that lasts with the region's liveness has its incarnation times PUSHES added to `push`. Its
-- `deadline` is the region's as of the bucket's last write. Without an incarnation, the deadline is the
-- lease's own.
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
local NOTE_BYTES = 16
local MOVES_BYTES = 12
local SHAPE_BYTES = 56
local HISTORY_BYTES = 16
local HISTORY_STEP_BYTES = 56
local LOG_END_BYTES = 25
local KEPT_IN_STORE = 61 * 60 * 1000000
local LEASE_MAX = 60000000
local PUSHES = 4294967296
local RECOVERY_AT, QUESTION_MARK = 34, 63
local GATE_AT = 162
local LIVENESS_AT = 194
local RESERVE_LOST = 2147483648

local floor, min, max = math.floor, math.min, math.max
local pack, unpack_at, format = struct.pack, struct.unpack, string.format

-- Set by `check_call`. `now` and `late` are a low and a high estimate of the time. Refill counts up to `now`
-- and leases end by `late`, so a clock error favours denial.
local now, late, session, dataset_start, dataset_full
-- The region's liveness: the lowest stored `push` of a lease that belongs to the current incarnation, and the
-- deadline of such leases.
local live_push, live_until = 0, 0
local meta, is_replica
-- The functions of slots.lua and tables.lua. They are defined only once the call needs them.
local slots, define_slots, tables, define_tables

-- Checks that the caller may use the buckets, and that the call is on time. Returns a status letter if the
-- script must stop.
local function check_call(needs_no_edition, fetched_meta)
  -- GET would fail if the key holds the sorted set that placement.lua describes.
  meta = fetched_meta or redis.call('MGET', KEYS[1])[1]
  if not meta then
    return 'F'
  end
  local lo, hi = unpack_at('<dd', ARGV[2])
  local time = TIME
  if hi < 0 then
    hi, time = -hi, min(TIME, lo)
  end
  if string.sub(meta, 1, 16) ~= ARGV[1] then
    local minus_edition, dataset_id = unpack_at('<dd', ARGV[1])
    if minus_edition > 0 or dataset_id ~= unpack_at('<d', meta, 9) then
      return 'F'
    end
    if not needs_no_edition then
      is_replica = true
      if string.byte(meta, RECOVERY_AT) == QUESTION_MARK then
        return 'H'
      elseif #meta < GATE_AT then
        return 'T'
      end
      local oldest, newest, _, last = unpack_at('<dddd', meta, GATE_AT)
      if -minus_edition < oldest or -minus_edition > newest or max(time, lo) > last then
        return 'T'
      end
    end
  end
  if TIME < lo - STEP_BACK_MAX or TIME > hi + TOLERANCE then
    return 'C'
  end
  now = max(min(time, hi), lo)
  late = max(time, now)
  local mark, _
  session, _, dataset_start, _, mark = unpack_at('<ddddB', meta)
  dataset_full = mark == 1
  if #meta >= LIVENESS_AT then
    live_push, live_until = unpack_at('<dd', meta, LIVENESS_AT)
    live_push = live_push * PUSHES
  end
end

-- The deadline of a stored lease, extended to the region's current liveness if it belongs to that. See
-- Bucket::extended.
local function extended(push, deadline, fenced_until)
  if push < live_push or push >= live_push + PUSHES then
    return deadline
  end
  local last = live_until < fenced_until and live_until or fenced_until
  return last > deadline and last or deadline
end

-- When the part of a stored lease that outlasts the region's liveness ends. 0 if that part does not apply.
-- See Bucket::extended.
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

-- The microseconds until a bucket at `level` is full, at most KEEP_MAX.
local function time_to_fill(level, rate, cap)
  if level >= cap then
    return 0
  end
  local time = rate > 0 and (cap - level) / rate * 1000000 or KEEP_MAX
  return time < KEEP_MAX and time or KEEP_MAX
end

-- The time from which an absent bucket counts as full, given its initial `level` and time `at`. See
-- DatasetOrigin::absent_full_at.
local function absent_full_at(rate, cap, level, at)
  if rate <= 0 then
    return 0
  end
  local after_loss = dataset_full and 0 or dataset_start + time_to_fill(0, rate, cap)
  return level < 0 and after_loss or max(after_loss, at + time_to_fill(level, rate, cap))
end

-- Appends a token bucket's optional fields to its stored `value`: how much of its overdraft is `held` and
-- `missing`, and its `CapacityMoves`.
---@param value string
---@param held number
---@param missing number
---@param moves number
---@param pool number
---@return string
local function with_overdraft(value, held, missing, moves, pool)
  if held + missing > 0 then
    value = pack('<c0dd', value, -held, -missing)
  end
  return moves + pool > 0 and pack('<c0I4d', value, moves, pool) or value
end

-- A cache of the last two formatted TTLs. Most buckets of a limit get the same TTL, and requests often
-- alternate between two limits.
local last_ttl_ms, last_ttl_text, other_ttl_ms, other_ttl_text

-- Stores `value` under `key`, which expires KEEP_MARGIN after `keep_until`.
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
