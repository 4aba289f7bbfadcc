-- Charges that may put a bucket into debt. Must match `quota::bucket` exactly.

-- Subtracts a cost without checking that it fits.
local function charge(bucket, cost)
  bucket.level = min(max(bucket.level - cost, -EXACT_MAX), EXACT_MAX)
end

-- Applies the unconditional ones among a denied request's `n` charges, after its buckets were restored.
local function take_unconditional(charged, costs, debt_maxes, n)
  for i = 1, n do
    if debt_maxes[i] >= 0 then
      charge(charged[i], costs[i])
      charged[i].dirty = charged[i].dirty or costs[i] ~= 0
    end
  end
end

-- What the current request's refunds had no room for, by the bucket's key. `count_usage` consumes it.
---@type table<string, number>?
local dropped

-- Writes off debt above each charge's limit, and drops refunds above the capacity.
local function write_off(charged, costs, debt_maxes, n)
  for i = 1, n do
    local bucket = charged[i]
    if debt_maxes[i] >= 0 then
      local least = min(-debt_maxes[i], bucket.cap + bucket.burst)
      if bucket.level < least then
        bucket.level, bucket.dirty = least, true
      end
    end
    local cap = min(bucket.cap + bucket.burst, EXACT_MAX)
    if costs[i] < 0 and bucket.level >= cap then
      dropped = dropped or {}
      dropped[bucket.key] = dropped[bucket.key] or bucket.level - cap
      bucket.level, bucket.rem = cap, 0
    end
  end
end
