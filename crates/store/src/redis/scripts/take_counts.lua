-- Adds charges on *counted limits* (sliding-window counters and logs, and concurrency limits) to the requests
-- of take.lua. Concatenated after take_load.lua and counted.lua.
--
-- ARGV[5]  for each count: see load_counts
-- ARGV[6]  for each request 'B': the number of its charges on counts; for each '<HBBd': count number
--          (from 1), rule (1: enforced), action (see counted.lua), cost; for actions 1 to 3 and 5 the
--          16-byte permit id; for action 5 '<d': the lifetime; with rule 2 '<d': the debt limit of an
--          unconditional charge
-- Answer   for each such charge: fits; remaining (negative: the debt before write-off); used; wait until it
--          fits (-1: never); time until more remains (0: all does); lifetime of the permits acquired or
--          renewed, or negative: the part of a refund that found nothing to undo
local ALLOWANCE_BYTES = 50

memory_checked = requests[6] == 0
local counts = load_counts(numbers_key + 1, table_of, last_plain, numbers_key + #ARGV[5] / ALLOWANCE_BYTES)
-- The offset of the next unread byte in ARGV[6].
local offset = 1

-- Reads the next charge from ARGV[6], and applies it in memory.
local function check_count_charge(is_skipped)
  local number, rule, action, cost, permit_id
  local debt_max, promised = -1, 0
  number, rule, action, cost, offset = unpack_at('<HBBd', ARGV[6], offset)
  if action == 5 then
    permit_id, promised, offset = unpack_at('<c16d', ARGV[6], offset)
  elseif action > 0 and action < 4 then
    permit_id, offset = unpack_at('c16', ARGV[6], offset)
  end
  if rule >= 2 then
    rule, debt_max, offset = rule - 2, unpack_at('<d', ARGV[6], offset)
  end
  if is_skipped then
    rule, action, cost, debt_max = 0, 0, 0, -1
  end
  local count = counts[number]
  local count_charge = {
    is_enforced = rule == 1, action = action, cost = cost, permit_id = permit_id, debt_max = debt_max,
    count = count, stored = count.stored, added = count.added, touched = count.touched, lifetime = 0,
    promised = promised,
  }
  count_charge.fits, count_charge.wait, count_charge.not_refunded =
    check_count(count, action, cost, permit_id, debt_max)
  return count_charge
end

local function commit_count_charges(count_charges, is_allowed)
  for i = #count_charges, 1, -1 do
    local count_charge = count_charges[i]
    local count = count_charge.count
    count.this_request = 0
    if is_allowed then
      count.dirty = count.dirty or count.touched
    else
      count.stored, count.added, count.touched = count_charge.stored, count_charge.added, count_charge.touched
      count_charge.not_refunded = count_charge.debt_max >= 0 and count_charge.not_refunded
    end
  end
  if not is_allowed then
    return count_unconditional(count_charges)
  end
  for i = 1, #count_charges do
    local count_charge = count_charges[i]
    if count_charge.fits == 1 and count_charge.action > 0 and count_charge.count.kind == PERMITS then
      count_charge.lifetime = apply_permits(count_charge.count, count_charge.action, count_charge.cost,
        count_charge.permit_id, count_charge.promised)
    end
  end
end

local function answer_count_charges(count_charges)
  for i = 1, #count_charges do
    count_charges[i].remaining = remaining(count_charges[i].count)
  end
  write_off_counts(count_charges)
  for i = 1, #count_charges do
    local count_charge, count = count_charges[i], count_charges[i].count
    answer[size + 1] = count_charge.fits
    answer[size + 2] = count_charge.remaining
    answer[size + 3] = count.carried + count.stored + count.added
    answer[size + 4] = count_charge.wait
    answer[size + 5] = max(wait(count, max(count_charge.remaining, 0) + 1), 0)
    answer[size + 6] = count_charge.lifetime - (count_charge.not_refunded or 0)
    size = size + 6
  end
end

counted_limits = {}

-- Takes a request's charges on counted limits, after those on token buckets, and appends their outcomes to
-- the answer. Returns whether the request is still allowed.
function counted_limits.decide(is_allowed, is_skipped)
  local count_charges, n = {}, string.byte(ARGV[6], offset)
  offset = offset + 1
  for i = 1, n do
    count_charges[i] = check_count_charge(is_skipped)
    is_allowed = is_allowed and (count_charges[i].fits == 1 or not count_charges[i].is_enforced)
  end
  commit_count_charges(count_charges, is_allowed)
  answer_count_charges(count_charges)
  return is_allowed
end

function counted_limits.save()
  save_counts(counts)
end
