-- Reads all keys that a batch of requests needs, and refills its buckets. Concatenated after tables.lua.
-- take.lua describes the call, and core.lua the terms.
--
-- Nearly all buckets are *plain*: absent, or stored under their current reserve with no lease or a live one.
-- They stay bare numbers, because a table for each would cost more than all the rest.
--
-- A key gets a new TTL with its first write in each PERIOD. Later writes only *patch* its level in place, as
-- long as the bucket would be full by the period's end. That uses up at most one period of the TTL's
-- KEEP_MARGIN.
local PERIOD = 4000000
-- LONG_PERIOD replaces PERIOD for a quota whose window is known to last a DAY or more. That is safe because
-- its key outlasts the window by 1/32.
local LONG_PERIOD, DAY = 600000000, 86400000000
-- A number above any level.
local NEVER = 2 ^ 60
-- In ARGV[4], a charge's flags (its rule) are multiplied by this and added to the index of its key: see
-- take.lua.
local PER_RULE = 4096

local keys, call, try = KEYS, redis.call, redis.pcall
---@type number[]
local requests = { unpack_at('<' .. string.rep('d', #ARGV[4] / 8), ARGV[4]) }
local step_count, may_patch, own_key_count = requests[4], requests[5] == 1, requests[7]
-- The indexes in KEYS at which each group of keys ends.
local last_plain = 1 + requests[1]
local last_bucket = last_plain + requests[2]
local last_count = last_bucket + requests[3]
local last_fetched = step_count > 0 and last_count + 2 + step_count or last_count
local numbers_key = #ARGV[2] >= SEQUENCE_AT and last_fetched + 1 or last_fetched

---@type (string|false)[]
local stored = call('MGET', unpack(keys, 1, numbers_key))
-- The daemon's stored sequence numbers. False if the call has no sequence number.
local numbers = numbers_key > last_fetched and (stored[numbers_key] or '')
local refusal = check_call(false, stored[1])
  or numbers and (check_sequence(numbers) or is_replica and string.byte(numbers) ~= 1 and 'H')
if refusal then
  return refusal
end

-- The answer's doubles and flags, and how many of each there are. These lists and the next are preallocated
-- by copying a list that is long enough, so that they need not grow.
---@type number[], integer, any[], integer
local answer, size, flags, flag_count = { unpack(requests) }, 2 * last_bucket - 1, { unpack(keys) }, 1
answer[1], flags[1] = now, 0
-- By key index: the current level, the level as loaded, and the level above which a write need not renew the
-- TTL. A key is written only if its level differs from `found`.
---@type number[], (number|false)[], number[]
local levels, found, patch_from = { unpack(requests, 1, last_count) }, { unpack(requests, 1, last_count) },
  { unpack(requests, 1, last_bucket) }
-- By key index: the level that an ordinary charge must leave in the bucket. This is the bucket's overdraft.
---@type number[]
local floors = { unpack(requests, 1, last_count) }
-- By key index: the refill's remainder unless it is 0, the table of a bucket that is not plain, and the log
-- of a sliding-window limit.
---@type table<integer, number>, table<integer, Bucket>, table<integer, SlotLog>
local rems, table_of, logs = {}, {}, {}
-- By key index: the part of the current request's refunds that exceeded the bucket's capacity.
---@type table<integer, number>?
local dropped
-- The functions for counted limits, if the script includes take_counts.lua.
local counted_limits

-- Overwrites a part of a key's `old` value with SETRANGE, at less than half the cost of PSETEX. Returns false
-- if Redis refuses that.
---@param key string
---@param old string
---@param offset string
---@param bytes string
---@return boolean
local function patch(key, old, offset, bytes)
  if may_patch and try('SETRANGE', key, offset, bytes) ~= #old then
    may_patch, flags[1] = false, 1
  end
  return may_patch
end

local shapes, has_many_shapes, histories = ARGV[3], #ARGV[3] > SHAPE_BYTES, ARGV[10]
local period_start, long_period_start = now - now % PERIOD, now - now % LONG_PERIOD
local seconds_left = (period_start + PERIOD - now) / 1000000
-- The reserve of the bucket being loaded, as ARGV[3] has it: see core.lua.
local shape_rate, shape_cap, overdraft, moves, shape_level, shape_at, pool = 0, 0, 0, 0, 0, 0, 0
if last_bucket > 1 then
  shape_rate, shape_cap, overdraft, moves, shape_level, shape_at, pool = unpack_at('<ddddddd', shapes)
end

for k = 2, last_bucket do
  if has_many_shapes then
    shape_rate, shape_cap, overdraft, moves, shape_level, shape_at, pool =
      unpack_at('<ddddddd', shapes, (k - 2) * SHAPE_BYTES + 1)
  end
  local value, rate, cap, least, level, rem = stored[k], shape_rate, shape_cap, NEVER, nil, 0
  local length, reserve = value and #value, nil
  local patch_since = period_start
  if rate < 0 then
    -- A quota's window starts at `shape_at` and ends at `shape_level`.
    patch_since = shape_at > 0 and shape_level - shape_at >= DAY and long_period_start or period_start
  elseif rate == SLIDING then
    length, reserve, rate, cap = value and length % 2 == 1 and string.byte(value, -1), cap, 0, 0
  elseif value then
    -- Subtract the overdraft note and the `CapacityMoves` (see core.lua) from the length. It becomes 0 if
    -- they differ from the current reserve's.
    if moves + pool > 0 then
      local old_moves, old_pool = unpack_at('<I4d', value, length - MOVES_BYTES + 1)
      length = old_moves == moves and old_pool == pool and length - MOVES_BYTES or 0
    end
    if overdraft > 0 and length > 0 then
      local held, missing = unpack_at('<dd', value, length - NOTE_BYTES + 1)
      length = held == -overdraft and missing == 0 and length - NOTE_BYTES or 0
    end
  end

  -- From here on `rate` and `cap` become those of the answer, which include the lease.
  if not value then
    if rate < 0 then
      if shape_at > 0 and (dataset_full or shape_at > dataset_start) then
        rate, cap = 0, min(cap + (-1 - rate), EXACT_MAX)
        level = cap
      end
    elseif shape_level < 0 or reserve then
      if dataset_full then
        level = cap
      elseif dataset_start <= now then
        level, rem = accrued(0, 0, rate, now - dataset_start, cap)
        if level < cap and overdraft > 0 then
          level = nil
        end
      end
    end
  elseif length == PLAIN_BYTES then
    local old_level, at, old_rate, old_cap, old_rem = unpack_at('<ddddI4', value)
    if old_rate == rate and old_cap == cap and old_rem < RESERVE_LOST and at <= now and rate >= -1 then
      level, rem = accrued(old_level, old_rem, rate, now - at, cap)
      if at >= patch_since and rem == old_rem then
        least = rate < 0 and -NEVER or cap - rate * seconds_left
      end
      rate = rate > 0 and rate or 0
    end
  elseif length == LEASED_BYTES or length == KEPT_BYTES then
    local old_level, at, old_rate, old_cap, old_rem, owner, _, push, _, burst, lease_rate, deadline,
      fenced_until = unpack_at('<ddddI4dddddddd', value)
    local ends = deadline == EXACT_MAX and deadline or extended(push, deadline, fenced_until)
    local holds = ends == EXACT_MAX or fenced_until > late and (ends > late or burst == 0 and lease_rate == 0)
    if not holds and length == KEPT_BYTES then
      local kept_burst, kept_rate = unpack_at('<dd', value, LEASED_BYTES + 1)
      holds = burst == kept_burst and lease_rate == kept_rate and kept_until(push, fenced_until) > late
    end
    if holds and owner == session and old_cap == cap and old_rem < RESERVE_LOST and at <= now
      and (rate < 0 and old_rate == -1 or old_rate == rate and now >= dataset_start)
    then
      local lowest = rate < 0 and -NEVER or cap - rate * seconds_left
      rate, cap = rate < 0 and lease_rate or rate + lease_rate, cap + burst
      if rate < EXACT_MAX and cap < EXACT_MAX then
        level, rem = accrued(old_level, old_rem, rate, now - at, cap)
        if at >= patch_since and rem == old_rem and ends == deadline then
          least = lowest
        end
      end
    end
  end

  -- A bucket last written before its limit's last change may have had other reserves in between, even if its
  -- stored reserve is the current one.
  if not level or k > last_plain or reserve and moves > 0
    or histories and value
      and unpack_at('<d', value, 9) < unpack_at('<d', histories, (k - 2) * HISTORY_BYTES + 1)
  then
    if not tables then
      define_tables()
    end
    local bucket = tables.read(k, value, k <= last_plain)
    table_of[k], logs[k], level, rem, least = bucket, bucket.log, bucket.level, bucket.rem, NEVER
    rate = min(max(bucket.rate, 0) + bucket.lease_rate, EXACT_MAX)
    cap = min(bucket.cap + bucket.burst, EXACT_MAX)
  elseif reserve then
    if not slots then
      define_slots()
    end
    local log = slots.open(value, reserve, shape_level, shape_at)
    logs[k], log.leased, level, least = log, cap, slots.level(log, cap), NEVER
    cap = reserve + cap < EXACT_MAX and reserve + cap or EXACT_MAX
  end
  if rem ~= 0 then
    rems[k] = rem
  end
  levels[k] = level
  found[k] = level
  patch_from[k] = least
  floors[k] = overdraft
  answer[k + k - 2] = rate
  answer[k + k - 1] = cap
end

-- For a usage count, `levels` holds its total. An absent count gets a level so low that no charge takes the
-- fast path.
for k = last_bucket + 1, last_count do
  local value = stored[k]
  local total = value and unpack_at('<d', value) or -NEVER
  levels[k] = total
  found[k] = total
  floors[k] = 0
end
