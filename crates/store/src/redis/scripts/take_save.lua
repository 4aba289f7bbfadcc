-- Writes the keys that a batch of requests has changed, and returns the answer. Concatenated after take.lua.
-- A *plain* bucket (one that take_load.lua has kept as bare numbers) gets the value that `tables.save` would
-- give it.

-- Spread the buckets' TTLs, because Redis blocks while it removes many expired keys at once. A call with
-- several buckets keeps its token buckets for up to 30 s longer. The clock's last digits serve as the random
-- number.
local ttl_jitter = last_bucket > 2 and now % 31 * 1000000 or 0
-- New buckets with the same rate and capacity mostly end at the same level, so the last one's encoded value
-- is reused.
local shared_level, shared_until, shared_value = nil, 0, ''

for k = 2, last_bucket do
  local level, old = levels[k], stored[k]
  if tables and table_of[k] then
    local bucket = table_of[k]
    bucket.level, bucket.rem, bucket.dirty = level, rems[k] or 0, bucket.dirty or level ~= found[k]
    tables.save({ bucket })
  elseif level == shared_level and not old and level ~= found[k] then
    put(keys[k], shared_until, shared_value)
  elseif level ~= found[k]
    and not (old and level > patch_from[k] and patch(keys[k], old, '0', pack('<dd', level, now)))
  then
    if has_many_shapes then
      shape_rate, shape_cap, overdraft, moves, shape_level, shape_at, pool =
        unpack_at('<ddddddd', shapes, (k - 2) * SHAPE_BYTES + 1)
    end
    local rate, cap, initial, initial_at = shape_rate, shape_cap, shape_level, shape_at
    local log, rem, length, keep_until = logs[k], rems[k] or 0, old and #old, now
    if log then
      level, rate, cap, length = 0, 0, 0, old and string.byte(old, -1)
      keep_until = log.last_at > now and log.last_at or now
    elseif rate >= 0 or initial < 0 then
      keep_until = now + time_to_fill(level, rate, cap) + ttl_jitter
      if initial >= 0 or not dataset_full then
        keep_until = max(keep_until, absent_full_at(rate, cap, initial, initial_at) + ttl_jitter)
      end
    elseif initial > now then
      keep_until = initial
    end

    local stored_rate = rate < 0 and -1 or rate
    local value
    if old and length >= LEASED_BYTES then
      local owner, seq, push, granted, burst, lease_rate, deadline, fenced_until =
        unpack_at('<dddddddd', old, PLAIN_BYTES + 1)
      keep_until = keep_until > fenced_until and keep_until or fenced_until
      value = pack('<ddddI4ddddddddc0', level, now, stored_rate, cap, rem, owner, seq, push, granted, burst,
        lease_rate, extended(push, deadline, fenced_until), fenced_until,
        length >= KEPT_BYTES and string.sub(old, LEASED_BYTES + 1, KEPT_BYTES) or '')
    elseif rate < -1 then
      -- A new bucket of a quota begins with the tokens that the pool grants the region in every window (its
      -- standing allotment).
      value = pack('<ddddI4dddddddd', level, now, -1, cap, rem,
        session, 0, 0, 0, -1 - rate, 0, EXACT_MAX, now)
    else
      value = pack('<ddddI4', level, now, stored_rate, cap, rem)
    end
    if log then
      value = slots.encode(log, value)
    else
      if rate >= 0 and overdraft + moves + pool > 0 then
        value = with_overdraft(value, overdraft, 0, moves, pool)
      end
      if not old and not has_many_shapes and dataset_full then
        shared_level, shared_until, shared_value = level, keep_until, value
      end
    end
    put(keys[k], keep_until, value)
    patch_from[k] = NEVER
  end
end

if counted_limits then
  counted_limits.save()
end
if step_count > 0 then
  tally.save(keys[last_count + 1])
end

-- Write the changed usage counts (see usage.lua). A count's TTL follows from its window, so it is renewed
-- only when its bucket's is.
local has_copy = ARGV[9] and ARGV[9] ~= ''
local set_key = #keys - own_key_count - (has_copy and 1 or 0)
if last_count > last_bucket then
  local counts, now_ms = ARGV[8], format('%d', floor(now / 1000 + 0.5))
  -- The arguments of the ZADD that lists the changed counts as unreported.
  ---@type any[], integer
  local unreported, n = { unpack(requests, 1, 2 * (last_count - last_bucket)) }, 0
  patch_from[1] = NEVER
  for k = last_bucket + 1, last_count do
    local total, before, old = levels[k], found[k], stored[k]
    if total ~= before then
      local bucket, bucket_key, rest_at = unpack_at('<c16H', counts, (k - last_bucket - 1) * COUNT_BYTES + 1)
      local value, is_local = pack('<d', total), old and #old == LOCAL_BYTES
      if not (old and patch_from[bucket_key] < NEVER and patch(keys[k], old, '0', value)) then
        local ttl, from, to = unpack_at('<dI4I4', counts, rest_at)
        is_local = is_local or not old and from == to
        -- Rounded up, so that most counts of a window share one formatted TTL.
        put(keys[k], now + ttl + -ttl % 1000000,
          value .. (old and string.sub(old, 9) or string.sub(counts, from, to)))
      end
      if not is_local and (old or not before or total ~= 0) then
        n = n + 2
        unreported[n - 1] = now_ms
        unreported[n] = bucket
      end
    end
  end
  if n > 0 and call('ZADD', keys[set_key], 'NX', unpack(unreported, 1, n)) > 0 then
    call('PEXPIRE', keys[set_key], '3456000000') -- 40 days
  end
end

-- Store the call's sequence number. A Redis that is out of memory refuses only a script's first write, so if
-- it refuses this one, the call has changed nothing.
if numbers then
  local offset, _, number = unpack_at('<ddc8', ARGV[2], SEQUENCE_AT)
  if not (#numbers > offset and patch(keys[numbers_key], numbers, format('%d', offset), number))
    and try('PSETEX', keys[numbers_key], SEQUENCE_KEY_TTL_MS, with_sequence(numbers)).err
  then
    flags[1] = 2
  end
end

if step_count > 0 and not has_own_keys then
  flags[1] = flags[1] + 4
end
local packed = pack('<c1Hc0' .. string.rep('d', size), 'K', flag_count,
  string.char(unpack(flags, 1, flag_count)), unpack(answer, 1, size))
if has_copy then
  -- Keep a copy of the answer for a day, in case the answer is lost. If Redis refuses this write, it was the
  -- script's first, and there is nothing to refund.
  try('PSETEX', keys[set_key + 1], '86400000', ARGV[9] .. packed)
end
return packed
