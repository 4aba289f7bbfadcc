-- Adds charges on counted limits to the requests of take.lua. Follows charges.lua and counted.lua, in a block
-- with the latter.
--
-- KEYS[2..]  token buckets, then leases of permits, then counts, then the keys of usage.lua and receipts.lua
-- ARGV[4]    for each request: as in take.lua; then 'B': the number of charges on counts; for each '<HBBd':
--            count number (from 1), flags, action (see counted.lua), cost; for actions 1 to 3 the 16-byte
--            permit id; with flag 2 '<d': the debt limit of an unconditional charge
-- ARGV[5]    for each count: see load_counts
-- ARGV[6]    '<HHH': the number of token bucket keys, and of lease keys; 0 if all requests only release
--            permits, which a full Redis allows
-- Answer     for each charge on a count: fits; remaining (negative: the debt before write-off); used; wait
--            until it fits (-1: never); time until more remains (0: all does); lifetime of the permits
--            acquired or renewed
local counts

-- Reads a charge, and applies it in memory.
local function check_claim(is_skipped)
  local number, flags, action, cost, permit_id
  local debt_max = -1
  number, flags, action, cost, offset = unpack_at('<HBBd', requests, offset)
  if action > 0 and action < 4 then
    permit_id, offset = unpack_at('c16', requests, offset)
  end
  if flags >= 2 then
    flags, debt_max, offset = flags - 2, unpack_at('<d', requests, offset)
  end
  if is_skipped then
    flags, action, cost, debt_max = 0, 0, 0, -1
  end
  local count = counts[number]
  local claim = {
    is_enforced = flags == 1, action = action, cost = cost, permit_id = permit_id, debt_max = debt_max,
    count = count, stored = count.stored, added = count.added, touched = count.touched, lifetime = 0,
  }
  claim.fits, claim.wait = check_count(count, action, cost, permit_id, debt_max)
  return claim
end

local function commit_claims(claims, is_allowed)
  for i = #claims, 1, -1 do
    local claim = claims[i]
    local count = claim.count
    count.this_request = 0
    if is_allowed then
      count.dirty = count.dirty or count.touched
    else
      count.stored, count.added, count.touched = claim.stored, claim.added, claim.touched
    end
  end
  if not is_allowed then
    return count_unconditional(claims)
  end
  for i = 1, #claims do
    local claim = claims[i]
    if claim.fits == 1 and claim.action > 0 and claim.count.kind == PERMITS then
      claim.lifetime = apply_permits(claim.count, claim.action, claim.cost, claim.permit_id)
    end
  end
end

local function answer_claims(claims)
  for i = 1, #claims do
    claims[i].remaining = remaining(claims[i].count)
  end
  write_off_counts(claims)
  for i = 1, #claims do
    local claim, count = claims[i], claims[i].count
    answer[size + 1] = claim.fits
    answer[size + 2] = claim.remaining
    answer[size + 3] = count.carried + count.stored + count.added
    answer[size + 4] = claim.wait
    answer[size + 5] = max(wait(count, max(claim.remaining, 0) + 1), 0)
    answer[size + 6] = claim.lifetime
    size = size + 6
  end
end

counting = {}

-- Reads the buckets, and the counts up to the key with the number `last`.
function counting.load(last)
  local bucket_keys, lease_keys, needs_memory = unpack_at('<HHH', ARGV[6])
  memory_checked = needs_memory == 0
  load_buckets(bucket_keys)
  counts = load_counts(bucket_keys + lease_keys + 2, buckets, bucket_keys, last)
end

-- Takes and answers a request's charges, after those on token buckets. Returns whether all allow it.
function counting.decide(is_allowed, is_skipped)
  local claims, n = {}, string.byte(requests, offset)
  offset = offset + 1
  for i = 1, n do
    claims[i] = check_claim(is_skipped)
    is_allowed = is_allowed and (claims[i].fits == 1 or not claims[i].is_enforced)
  end
  commit_claims(claims, is_allowed)
  answer_claims(claims)
  return is_allowed
end

function counting.save()
  save_counts(counts)
end
