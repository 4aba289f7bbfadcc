-- Counts billable usage together with a request's charges. Must match `store::usage`. Concatenated after
-- take_load.lua.
--
-- A *usage count* is the total that one bucket has been charged in one window, for billing. Its *label* is
-- the encoded description of what it counts.
--
-- ARGV[4]  A charge's cost is negated. Its rule is 1 if it is unconditional, plus 2 if it has no label, plus
--          its `UsageRefund`: 0 for `Whole`, DOWN_TO or AS_BUCKET. The least total follows these two.
-- ARGV[8]  for each count '<c16HdI4I4': its bucket; the number of that bucket's key (1: the call has none);
--          the count's lifetime; the places in ARGV[8] at which its label begins and ends. Then the labels.
-- ARGV[9]  if the daemon will ask for an answer that it misses: the call's name, which precedes the copy
-- Answer   for each charge, its count's total
--
-- A stored count is '<d', its total, and then its label. The set has the buckets of the counts that the log
-- may lack, each scored with the millisecond since which that is so. A count whose label is one byte is
-- local, and never gets there.
local DOWN_TO, AS_BUCKET = 4, 8
local COUNT_BYTES, LOCAL_BYTES = 34, 9
local count_usage

if last_count > last_bucket then
  -- Applies one usage charge of a decided request that did not take the fast path, and appends the count's
  -- total to the answer. Returns the index in `requests` after the charge.
  ---@param at integer its place in `requests`
  ---@param is_allowed boolean
  ---@param is_skipped boolean
  ---@return integer
  function count_usage(at, is_allowed, is_skipped)
    local k, cost = requests[at] % PER_RULE, -requests[at + 1]
    local rule, is_stored = (requests[at] - k) / PER_RULE, levels[k] > -NEVER
    local total = is_stored and levels[k] or 0
    if not is_skipped and (is_allowed or rule % 2 == 1) and (is_stored or rule % 4 < 2) then
      if rule >= AS_BUCKET and dropped then
        local bucket = unpack_at('<H', ARGV[8], (k - last_bucket - 1) * COUNT_BYTES + 17)
        local left = cost + (dropped[bucket] or 0)
        cost, dropped[bucket] = min(left, 0), max(left, 0)
      end
      if rule >= DOWN_TO then
        cost = max(cost, min(requests[at + 2] - total, 0))
      end
      total = total + cost
      -- A cost makes the count be written and reported. With a cost of zero, a new count is only created.
      levels[k], found[k] = total, cost == 0 and found[k]
    end
    size = size + 1
    answer[size] = total
    return at + (rule >= DOWN_TO and 3 or 2)
  end
end
