-- Loads, refills and saves buckets in any state, each as a Lua table. Decisions need this only for buckets in
-- a rare state: see take_load.lua. Concatenated after core.lua and slots.lua, and must match `quota::bucket`
-- exactly.
--
-- core.lua explains *reserve* and *overdraft*. A bucket's *history* lists the reserves that applied in turn
-- while it was idle, each as one *step*.
--
-- ARGV[10]  of a decision, if one of its buckets has a history. For each bucket '<dI4I4': the time of the
--           last step (0: it has none), the place of its steps in ARGV[10], and their number. Then the steps,
--           each '<ddddddd': its lead; the reserve's rate, cap and overdraft; the count, pool and rate of its
--           `CapacityMoves`.

-- The fields of a stored bucket, as core.lua names them, and those that `save` needs.
---@alias Bucket table<string, any>

function define_tables()
  tables = {}

  -- Refills up to the time `up_to`, at the reserve's rate plus the leased rate.
  ---@param bucket Bucket
  ---@param reserve number
  ---@param leased_rate number
  ---@param up_to number
  ---@param cap number
  local function refill(bucket, reserve, leased_rate, up_to, cap)
    local rate = min(max(reserve, 0) + leased_rate, EXACT_MAX)
    bucket.level, bucket.rem = accrued(bucket.level, bucket.rem, rate, up_to - bucket.advanced_to, cap)
    bucket.advanced_to = max(bucket.advanced_to, up_to)
  end

  -- Refills with the lease until `ends`. From then on, only `rest_burst` and `rest_rate` are left of it.
  ---@param bucket Bucket
  ---@param rate number
  ---@param cap number
  ---@param ends number
  ---@param rest_burst number
  ---@param rest_rate number
  local function run_lease(bucket, rate, cap, ends, rest_burst, rest_rate)
    local up_to = min(now, ends)
    cap = min(cap + bucket.burst, EXACT_MAX)
    refill(bucket, 0, bucket.lease_rate, min(up_to, bucket.refills_from), cap)
    refill(bucket, rate, bucket.lease_rate, up_to, cap)
    if ends <= late then
      bucket.burst, bucket.lease_rate = rest_burst, rest_rate
    end
  end

  -- Advances a bucket to `now`, under the reserve `rate` and `cap`. See Bucket::advance.
  ---@param bucket Bucket
  ---@param rate number
  ---@param cap number
  ---@param raised_at number
  ---@param changed_at number 0 if it is unknown
  local function advance(bucket, rate, cap, raised_at, changed_at)
    local stayed = bucket.seq and bucket.incarnation > 0
    local burst_before, rate_before = bucket.burst, bucket.lease_rate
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
    local is_running = bucket.burst ~= 0 or bucket.lease_rate > 0
    if changed_at > 0 and bucket.rate >= 0 and (cap <= bucket.cap or rate < bucket.rate)
      and bucket.refills_from <= bucket.advanced_to and (not is_running or bucket.deadline > late)
    then
      local most = min(min_cap + bucket.burst, EXACT_MAX)
      refill(bucket, bucket.rate, bucket.lease_rate, min(changed_at, now), most)
      min_rate = rate
    end
    if is_running then
      run_lease(bucket, min_rate, min_cap, bucket.deadline, bucket.kept_burst or 0, bucket.kept_rate or 0)
      if bucket.deadline <= late and bucket.kept_burst then
        run_lease(bucket, min_rate, min_cap, bucket.kept_until, 0, 0)
      end
    end
    if bucket.seq and bucket.fenced_until <= late and bucket.deadline ~= EXACT_MAX then
      bucket.seq, bucket.burst, bucket.lease_rate = nil, 0, 0
    end
    if bucket.kept_burst and bucket.burst == 0 and bucket.lease_rate == 0 then
      bucket.kept_burst, bucket.kept_rate = nil, nil
    end
    if stayed and (bucket.burst ~= burst_before or bucket.lease_rate ~= rate_before) then
      -- The region has seen the lease end, so a later renewal must not bring it back.
      bucket.dirty = true
    end
    bucket.advanced_to = max(bucket.advanced_to, min(bucket.refills_from, now))
    if cap > bucket.cap and raised_at < now then
      refill(bucket, min_rate, 0, raised_at, min(min_cap + bucket.burst, EXACT_MAX))
      local at = min(changed_at, now)
      if changed_at > 0 and at > bucket.advanced_to then
        local former = accrued(bucket.level, bucket.rem, bucket.rate, at - bucket.advanced_to,
          min(min_cap + bucket.burst, EXACT_MAX))
        refill(bucket, rate, 0, at, min(former + (cap - min_cap), EXACT_MAX))
      end
      min_rate, min_cap = rate, cap
    end
    refill(bucket, min_rate, 0, now, min(min_cap + bucket.burst, EXACT_MAX))
    if bucket.rate ~= rate or bucket.cap ~= cap then
      bucket.rate, bucket.cap, bucket.dirty = rate, cap, true
    end
  end

  -- Adds the part of the `overdraft` that the bucket has not `held` to its level, and notes it as `missing`.
  -- See Bucket::restore_overdraft.
  ---@param bucket Bucket
  ---@param overdraft number
  ---@param held number
  local function restore_overdraft(bucket, overdraft, held)
    local missing = max(min(overdraft - held, min(bucket.cap + bucket.burst, EXACT_MAX) - bucket.level), 0)
    bucket.level, bucket.missing, bucket.held = bucket.level + missing, missing, overdraft - missing
  end

  -- Refills a token bucket up to `now`, under a reserve whose overdraft may have changed. See
  -- Bucket::release_overdraft.
  ---@param bucket Bucket
  ---@param rate number
  ---@param cap number
  ---@param overdraft number
  ---@param raised_at number
  ---@param changed_at number
  local function advance_with_overdraft(bucket, rate, cap, overdraft, raised_at, changed_at)
    local held = bucket.held
      or bucket.cap == cap and bucket.rate == rate and (bucket.pool or 0) == 0 and overdraft or 0
    if held > overdraft then
      bucket.level, held = max(bucket.level - (held - overdraft), -EXACT_MAX), overdraft
    end
    advance(bucket, rate, cap, raised_at, changed_at)
    restore_overdraft(bucket, overdraft, held)
  end

  -- Gives a token bucket a new reserve after capacity has moved between reserve and pool. The bucket stays as
  -- many tokens short of full as before. See Bucket::follow_move.
  ---@param bucket Bucket
  ---@param rate number
  ---@param cap number
  ---@param overdraft number
  ---@param pool number
  ---@param pool_rate number
  ---@param changed_at number
  local function follow_move(bucket, rate, cap, overdraft, pool, pool_rate, changed_at)
    local missing, full = bucket.missing or 0, min(bucket.cap + bucket.burst, EXACT_MAX)
    bucket.level = bucket.level + missing
    bucket.advanced_to = max(bucket.advanced_to, min(bucket.refills_from, now))
    if changed_at > 0 then
      refill(bucket, bucket.rate, bucket.lease_rate, min(changed_at, now), full)
      refill(bucket, rate, pool_rate, now, full)
    else
      refill(bucket, max(bucket.rate + bucket.lease_rate, rate), 0, now, full)
    end
    local outside = max((bucket.pool or 0) - bucket.burst, 0)
    local own, tokens = cap - overdraft, bucket.level - missing - (bucket.held or 0) + outside
    local lack = min(full - bucket.level, max(min(own + pool, EXACT_MAX) - tokens, 0), EXACT_MAX)
    bucket.burst, bucket.lease_rate, bucket.kept_burst, bucket.kept_rate = 0, 0, nil, nil
    bucket.rate, bucket.cap, bucket.level, bucket.rem, bucket.dirty = rate, cap, own - lack, 0, true
    bucket.held = 0
  end

  -- Replays on the stored token bucket of KEYS[k] the changes of its limit that it has missed, and leaves it
  -- as if it had just been decoded. Meanwhile `now` and `late` are set to the end of each step. See
  -- Bucket::catch_up.
  ---@param bucket Bucket
  ---@param k integer
  local function catch_up(bucket, k)
    local histories, written_at = ARGV[10], bucket.advanced_to
    local last, place, count = unpack_at('<dI4I4', histories, (k - 2) * HISTORY_BYTES + 1)
    if written_at < dataset_start or written_at >= min(last, now) then
      return
    end
    local true_now, true_late, has_moved = now, late, false
    for i = 1, count do
      local lead, rate, cap, overdraft, moves, pool, pool_rate = unpack_at('<ddddddd', histories, place)
      place = place + HISTORY_STEP_BYTES
      local from, ends = last - lead, i < count and last - unpack_at('<d', histories, place)
      if not (ends and ends - written_at <= written_at - from) and moves >= (bucket.moves or 0) then
        now = ends and min(ends, true_now) or true_now
        late = ends and now or true_late
        has_moved = has_moved or moves ~= (bucket.moves or 0)
        if has_moved then
          follow_move(bucket, rate, cap, overdraft, pool, pool_rate, from)
        end
        advance_with_overdraft(bucket, rate, cap, overdraft, dataset_start, from)
        bucket.level, bucket.moves, bucket.pool = bucket.level - bucket.missing, moves, pool
        bucket.dirty = true
        if overdraft == 0 then
          bucket.held, bucket.missing = nil, nil
        end
      end
    end
    now, late = true_now, true_late
  end

  -- The state of a bucket that is not stored.
  ---@param key string
  ---@param rate number
  ---@param cap number
  ---@param level number
  ---@param at number
  ---@return Bucket
  local function absent(key, rate, cap, level, at)
    local bucket = {
      key = key, level = cap, rem = 0, advanced_to = now, refills_from = now, rate = rate, cap = cap,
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
      local refilled = accrued(0, 0, rate, min(at, now) - dataset_start, EXACT_MAX)
      bucket.level, bucket.refills_from = min(level, refilled, cap), at
    else
      bucket.level, bucket.refills_from = 0, dataset_start
    end
    bucket.advanced_to = min(bucket.refills_from, now)
    if bucket.level > 0 then
      bucket.refills_from = bucket.advanced_to
    end
    return bucket
  end

  -- Decodes and advances the bucket of KEYS[k]. `value` is false if the bucket is absent.
  ---@param k integer
  ---@param value string|false
  ---@param is_decision boolean?
  ---@return Bucket
  function tables.read(k, value, is_decision)
    local rate, cap, overdraft, moves, level, at, pool =
      unpack_at('<ddddddd', ARGV[3], #ARGV[3] > SHAPE_BYTES and (k - 2) * SHAPE_BYTES + 1 or 1)
    local with_log, reserve, log = value and #value % 2 == 1 and value, cap, nil
    value = with_log and string.sub(with_log, 1, string.byte(with_log, -1)) or value
    if rate == SLIDING then
      if not slots then
        define_slots()
      end
      log, rate, cap, level, at = slots.open(with_log, cap, level, at), 0, 0, -1, 0
      overdraft, pool = 0, 0
    end
    local key, standing = KEYS[k], -1 - rate
    local bucket
    rate = standing > 0 and -1 or rate
    if not value then
      bucket = absent(key, rate, cap, level, at)
      bucket.held, bucket.moves, bucket.pool = max(bucket.level - (cap - overdraft), 0), moves, pool
    else
      local size, old_level, since, old_rate, old_cap, rem = #value, unpack_at('<ddddI4', value)
      -- One constructor, because a growing table is rehashed repeatedly.
      if size < LEASED_BYTES then
        bucket = {
          key = key, level = old_level, advanced_to = since, rate = old_rate, cap = old_cap, rem = rem,
          burst = 0, lease_rate = 0, refills_from = 0,
        }
      else
        local owner, seq, push, granted, burst, lease_rate, deadline, fenced_until =
          unpack_at('<dddddddd', value, PLAIN_BYTES + 1)
        bucket = {
          key = key, level = old_level, advanced_to = since, rate = old_rate, cap = old_cap, rem = rem,
          burst = burst, lease_rate = lease_rate, refills_from = 0, session = owner, seq = seq,
          push = push % PUSHES, incarnation = (push - push % PUSHES) / PUSHES, granted = granted,
          deadline = extended(push, deadline, fenced_until), fenced_until = fenced_until, dirty = false,
        }
        if size >= KEPT_BYTES then
          bucket.kept_burst, bucket.kept_rate = unpack_at('<dd', value, LEASED_BYTES + 1)
          bucket.kept_until = kept_until(push, fenced_until)
        end
      end
      if rem >= RESERVE_LOST then
        local gains_overshoot = at == EXACT_MAX - 1 and old_cap == 0 and cap > 0 -- see Bucket::load
        bucket.rem, bucket.is_reserve_lost = rem - RESERVE_LOST, not gains_overshoot
      end
      if size % 8 == 0 then
        size = size - MOVES_BYTES
        bucket.moves, bucket.pool = unpack_at('<I4d', value, size + 1)
      end
      local rest = (size - PLAIN_BYTES) % 32 -- a lease and its kept part take multiples of 32 bytes
      if rest >= NOTE_BYTES then
        local first, last = unpack_at('<dd', value, size - NOTE_BYTES + 1)
        size = size - NOTE_BYTES
        if last > 0 then
          bucket.refills_from = last
        else
          bucket.held, bucket.missing = 0 - first, 0 - last
        end
      end
      if rest % 16 == 8 then
        bucket.refills_from = max(bucket.refills_from, (unpack_at('<d', value, size - 7)))
      end
      if is_decision and ARGV[10] and old_rate >= 0 and not with_log then
        catch_up(bucket, k)
      end
      if is_decision and moves < (bucket.moves or 0) and rate >= 0
        and (bucket.burst ~= 0 or bucket.lease_rate > 0)
      then
        -- See Bucket::shape_for_decision.
        if log then
          log.reserve, reserve, moves = 0, 0, bucket.moves
        elseif not with_log then
          rate, moves, pool = bucket.rate, bucket.moves, bucket.pool
          cap = min(bucket.cap - (bucket.held or 0) - (bucket.missing or 0) + overdraft, EXACT_MAX)
        end
      end
    end
    bucket.absent_full_at = absent_full_at(rate, cap, level, at)
    if bucket.seq and now < dataset_start and rate >= 0 then
      cap, overdraft = 0, 0 -- see Bucket::usable_shape
    end
    if rate < 0 and level >= 0 then
      bucket.window_end = level
    end
    local held, missing = bucket.held or 0, bucket.missing or 0
    if rate < 0 then
      bucket.held, bucket.missing, bucket.moves, bucket.pool = 0, 0, 0, 0
      advance(bucket, rate, cap, dataset_start, 0)
    else
      local raised_at = level >= 0 and max(at, dataset_start) or dataset_start
      local changed_at = level < 0 and at or 0
      if bucket.rate >= 0 and moves ~= (bucket.moves or 0) then
        follow_move(bucket, rate, cap, overdraft, pool, -1 - level, changed_at)
      end
      advance_with_overdraft(bucket, rate, cap, overdraft, raised_at, changed_at)
      bucket.dirty = bucket.dirty
        or value and (bucket.held ~= held or bucket.missing ~= missing or (bucket.pool or 0) ~= pool)
      bucket.moves, bucket.pool = moves, pool
    end
    if standing > 0 and not bucket.seq and not bucket.is_reserve_lost then
      bucket.session, bucket.seq, bucket.push, bucket.granted, bucket.burst, bucket.deadline,
        bucket.fenced_until, bucket.incarnation = session, 0, 0, 0, standing, EXACT_MAX, now, 0
      bucket.level = min(bucket.level + standing, EXACT_MAX)
    end
    if log then
      bucket.log, bucket.cap, bucket.level = log, reserve, slots.level(log, bucket.burst)
      log.leased = bucket.burst
    elseif with_log then
      -- See Bucket::load.
      bucket.unread_log = string.sub(with_log, string.byte(with_log, -1) + 1, -2)
      bucket.unread_until = unpack_at('<d', with_log, #with_log - LOG_END_BYTES + 1)
    end
    return bucket
  end

  -- Reads the buckets of KEYS[2..last]. A repeated key yields the same table.
  ---@param last integer
  ---@return Bucket[]
  function tables.load(last)
    local stored, buckets, by_key = last > 1 and redis.call('MGET', unpack(KEYS, 2, last)) or {}, {}, {}
    for i = 1, #stored do
      local key = KEYS[i + 1]
      by_key[key] = by_key[key] or tables.read(i + 1, stored[i])
      buckets[i] = by_key[key]
    end
    return buckets
  end

  -- Writes the changed buckets. A key expires once its bucket is the same as an absent one: it is full or its
  -- window has ended, and none of its leases could be installed a second time.
  ---@param buckets Bucket[]
  function tables.save(buckets)
    for i = 1, #buckets do
      local bucket = buckets[i]
      if bucket.dirty then
        bucket.dirty = nil
        if bucket.log then
          bucket.level, bucket.cap = 0, 0
        else
          bucket.level = bucket.level - bucket.missing
        end
        local keep_until = bucket.window_end and max(bucket.window_end, now) or max(bucket.absent_full_at,
          max(bucket.advanced_to, bucket.refills_from) + time_to_fill(bucket.level, bucket.rate, bucket.cap))
        local value = pack('<ddddI4', bucket.level, bucket.advanced_to, bucket.rate, bucket.cap,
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
        value = with_overdraft(value, bucket.held, bucket.missing, bucket.moves, bucket.pool)
        if bucket.log then
          keep_until, value = max(keep_until, bucket.log.last_at), slots.encode(bucket.log, value)
        elseif bucket.unread_log then
          keep_until = max(keep_until, bucket.unread_until)
          value = value .. bucket.unread_log .. pack('B', #value)
        end
        put(bucket.key, keep_until, value)
      end
    end
  end
end
