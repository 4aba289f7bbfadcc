-- Functions for the scripts that shrink and install leases. Concatenated after core.lua.
--
-- `seq` numbers the region's lease requests. The region's *liveness* is the shared deadline of its leases,
-- and an *incarnation* is one unbroken stretch of it. An *allotment* is the lease of a quota: a number of
-- tokens, without a rate.

local STORED_LEASE_MAX = 12 * 3600 * 1000000

-- Makes the bucket ignore the leases granted for requests before number `seq`, and keeps its key at least
-- until `keep_until`.
local function fence(bucket, seq, keep_until)
  if not bucket.seq then
    bucket.session, bucket.seq, bucket.push, bucket.granted, bucket.burst, bucket.lease_rate,
      bucket.deadline, bucket.fenced_until, bucket.incarnation = session, 0, 0, 0, 0, 0, now, now, 0
  end
  if seq > bucket.seq then
    bucket.seq, bucket.push = max(seq - 1, 0), PUSHES - 1
  end
  bucket.fenced_until, bucket.dirty = max(bucket.fenced_until, keep_until), true
end

-- Sets the part of a lease that outlasts the region's liveness, at most the whole lease. An empty part is
-- nil.
local function set_kept(bucket, burst, rate)
  burst, rate = min(burst, bucket.burst), min(rate, bucket.lease_rate)
  local is_any = bucket.incarnation > 0 and (burst > 0 or rate > 0)
  bucket.kept_burst, bucket.kept_rate = is_any and burst or nil, is_any and rate or nil
end

-- Shrinks a lease to at most `burst` and `lease_rate`. Returns the number of tokens removed: see
-- `ShrinkTarget`.
local function shrink(bucket, burst, lease_rate, tokens, kept_burst, kept_rate)
  if not bucket.seq then
    return 0
  end
  if bucket.deadline <= late then
    burst, lease_rate = min(burst, kept_burst), min(lease_rate, kept_rate) -- see Bucket::effective_target
  end
  if tokens < 0 then
    tokens = -1 - tokens
    burst = max(burst, bucket.burst - max(bucket.level - tokens, 0))
  end
  if bucket.log then
    burst = max(min(burst, bucket.burst - (bucket.level - tokens)), 0)
  end
  local released, before = max(bucket.burst - burst, 0), bucket.level
  bucket.burst, bucket.lease_rate = bucket.burst - released, min(bucket.lease_rate, lease_rate)
  set_kept(bucket, min(bucket.kept_burst or 0, kept_burst), min(bucket.kept_rate or 0, kept_rate))
  if bucket.burst == 0 and bucket.lease_rate == 0 and bucket.incarnation > 0 then
    bucket.incarnation, bucket.fenced_until = 0, bucket.advanced_to
  end
  local most = min(bucket.cap + bucket.burst, EXACT_MAX, max(tokens, before - released))
  if bucket.log then
    bucket.level = slots.level(bucket.log, bucket.burst)
  elseif before >= most then
    bucket.level, bucket.rem = most, 0
  end
  bucket.dirty = true
  return before - bucket.level
end

-- Leaves at most `keep` tokens in a quota's bucket, and returns the number removed. If the bucket has no
-- allotment, assumes that it has spent all that the pool has `counted` for it.
local function shrink_allotment(bucket, keep, counted)
  if not bucket.seq or bucket.deadline ~= EXACT_MAX then
    local cap = bucket.cap + min(counted, 0)
    if bucket.level >= cap then
      bucket.level, bucket.rem = cap, 0
    end
    bucket.session, bucket.seq, bucket.push, bucket.granted, bucket.burst, bucket.lease_rate,
      bucket.deadline, bucket.fenced_until, bucket.incarnation =
      session, 0, 0, 0, counted, 0, EXACT_MAX, now, 0
    set_kept(bucket, 0, 0)
  end
  local returned = max(bucket.level - keep, 0)
  bucket.level, bucket.burst, bucket.dirty = bucket.level - returned, bucket.burst - returned, true
  return returned
end

-- Installs a lease, unless it has ended or is no newer than the last one. It lasts with the region's liveness
-- if `incarnation` is not 0.
local function install(bucket, seq, push, granted, burst, lease_rate, deadline, incarnation, kept_burst, kept_rate)
  local newer = not bucket.seq or seq > bucket.seq or seq == bucket.seq and push > bucket.push
  if not newer or deadline <= late then
    return
  end
  if deadline == EXACT_MAX then
    if bucket.seq and bucket.deadline == EXACT_MAX then
      local total = max(burst, bucket.burst)
      -- In this order no partial sum leaves the exact range, unless the result does.
      local level = bucket.burst < 0 and bucket.level - bucket.burst + total
        or bucket.level + (total - bucket.burst)
      bucket.level, bucket.burst, bucket.seq, bucket.push, bucket.dirty =
        min(level, EXACT_MAX), total, seq, push, true
    end
    return
  end
  local counted = bucket.seq == seq and bucket.granted or 0
  bucket.level = bucket.level + max(granted - counted, 0)
  local latest_end = incarnation > 0 and deadline + STORED_LEASE_MAX or deadline
  bucket.fenced_until = bucket.seq and max(bucket.fenced_until, latest_end) or latest_end
  bucket.incarnation = incarnation
  bucket.session, bucket.seq, bucket.push, bucket.granted = session, seq, push, max(granted, counted)
  bucket.burst, bucket.lease_rate, bucket.deadline, bucket.dirty = burst, lease_rate, deadline, true
  set_kept(bucket, kept_burst, kept_rate)
  local cap = min(bucket.cap + burst, EXACT_MAX)
  if bucket.log then
    bucket.level = slots.level(bucket.log, burst)
  elseif bucket.level >= cap then
    bucket.level, bucket.rem = cap, 0
  end
end
