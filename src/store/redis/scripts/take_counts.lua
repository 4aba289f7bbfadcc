-- Like take.lua, for requests that also charge counted limits or have a receipt. Follows core.lua,
-- counted.lua, debt.lua, receipts.lua and usage.lua.
--
-- KEYS[2..]  token buckets, then leases of permits, then counts, then the keys of usage.lua and receipts.lua
-- ARGV[4]    for each request: as in take.lua; then 'B': the number of charges on counts; for each '<HBBd':
--            count number (from 1), flags, action (see counted.lua), cost; for actions 1 to 3 the 16-byte
--            permit id; with flag 2 '<d': the debt limit of an unconditional charge
-- ARGV[5]    for each count: see load_counts
-- ARGV[6]    '<HHH': the number of token bucket keys, and of lease keys; 0 if all requests only release
--            permits, which a full Redis allows
-- Answer     as in take.lua; after a request's charges, for each charge on a count '<Bdddd': fits; remaining
--            (negative: the debt before write-off); wait until it fits (-1: never); time until more remains
--            (0: all does); lifetime of the permits acquired or renewed; then the answer to its
--            receipt's step, if it has one; then that of count_usage
local refusal = enter()
if refusal then
  return refusal
end
local bucket_keys, lease_keys, needs_memory = unpack_at('<HHH', ARGV[6])
memory_checked = needs_memory == 0
local buckets = load(bucket_keys + lease_keys + 1)
local counts = load_counts(bucket_keys + lease_keys + 2, buckets, bucket_keys, load_usage(load_receipts()))
local answer, requests, offset = { 'K', pack('<d', now) }, ARGV[4], 1
local size, length, request = 2, #requests, 0

while offset <= length do
  local n, m
  local allowed = 1
  local charges, claims, has_unconditional, has_refund = {}, {}, false, false
  local charged, costs, debt_maxes = {}, {}, {}
  request = request + 1
  local step = steps[request]
  local refused = step and refuse_step(step)
  n, offset = unpack_at('B', requests, offset)
  for i = 1, n do
    local number, enforce, cost
    local must_leave, debt_max = 0, -1
    number, enforce, cost, offset = unpack_at('<HBd', requests, offset)
    if enforce >= 2 then
      enforce = enforce - 2
      must_leave, debt_max, offset = unpack_at('<dd', requests, offset)
      has_unconditional = has_unconditional or debt_max >= 0
    end
    if refused then
      enforce, cost, debt_max = 0, 0, -1
    end
    local bucket = buckets[number]
    local fits = (cost < 0 or cost + must_leave <= bucket.level) and 1 or 0
    charges[i] = { level = bucket.level, rem = bucket.rem, fits = fits }
    charged[i], costs[i], debt_maxes[i] = bucket, cost, debt_max
    has_refund = has_refund or cost < 0
    if fits == 1 or debt_max >= 0 then
      charge(bucket, cost)
    end
    if fits == 0 and enforce == 1 then
      allowed = 0
    end
  end
  m, offset = unpack_at('B', requests, offset)
  for i = 1, m do
    local number, enforce, claim = nil, nil, {}
    number, enforce, claim.action, claim.cost, offset = unpack_at('<HBBd', requests, offset)
    if claim.action > 0 and claim.action < 4 then
      claim.permit_id, offset = unpack_at('c16', requests, offset)
    end
    claim.debt_max = -1
    if enforce >= 2 then
      enforce = enforce - 2
      claim.debt_max, offset = unpack_at('<d', requests, offset)
      has_unconditional = true
    end
    if refused then
      enforce, claim.action, claim.cost, claim.debt_max = 0, 0, 0, -1
    end
    local count = counts[number]
    claim.count, claim.stored, claim.added, claim.touched = count, count.stored, count.added, count.touched
    claims[i] = claim
    claim.fits, claim.wait = check_count(count, claim.action, claim.cost, claim.permit_id, claim.debt_max)
    if claim.fits == 0 and enforce == 1 then
      allowed = 0
    end
  end

  for i = n, 1, -1 do
    local bucket = charged[i]
    if allowed == 0 then
      bucket.level, bucket.rem = charges[i].level, charges[i].rem
    elseif (charges[i].fits == 1 or debt_maxes[i] >= 0) and costs[i] ~= 0 then
      bucket.dirty = true
    end
  end
  for i = m, 1, -1 do
    local claim = claims[i]
    local count = claim.count
    count.this_request = 0
    if allowed == 0 then
      count.stored, count.added, count.touched = claim.stored, claim.added, claim.touched
    else
      count.dirty = count.dirty or count.touched
    end
  end
  if allowed == 0 and has_unconditional then
    take_unconditional(charged, costs, debt_maxes, n)
    count_unconditional(claims)
  end
  for i = 1, m do
    local claim = claims[i]
    local count = claim.count
    if allowed == 1 and claim.fits == 1 and claim.action > 0 and count.kind == PERMITS then
      claim.lifetime = apply_permits(count, claim.action, claim.cost, claim.permit_id)
    end
  end

  size = size + 1
  answer[size] = pack('B', allowed)
  for i = 1, n do
    local bucket = charged[i]
    size = size + 1
    answer[size] = pack('<Bddd', charges[i].fits, bucket.level, current_rate(bucket),
      min(bucket.cap + bucket.burst, EXACT_MAX))
  end
  for i = 1, m do
    claims[i].remaining = remaining(claims[i].count)
  end
  if has_unconditional or has_refund then
    write_off(charged, costs, debt_maxes, n)
  end
  if has_unconditional then
    write_off_counts(claims)
  end
  for i = 1, m do
    local claim = claims[i]
    size = size + 1
    local reset = max(wait(claim.count, max(claim.remaining, 0) + 1), 0)
    answer[size] = pack('<Bdddd', claim.fits, claim.remaining, claim.wait, reset, claim.lifetime or 0)
  end
  if step then
    size = size + 1
    answer[size] = refused or apply_step(step, allowed)
  end
  size = size + 1
  answer[size] = count_usage(request, allowed == 1, refused and true or false)
end
save(buckets)
save_counts(counts)
save_receipts()
save_usage()
return table.concat(answer)
