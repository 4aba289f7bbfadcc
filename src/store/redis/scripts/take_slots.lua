-- Writes a decided request's charges on sliding limits to their logs. Follows charges.lua, which has checked
-- them like any other. A refund has its age in place of the level that it must leave.
--
-- Answer  for each such charge: the three numbers of `SlotOutcome`

---@param n integer the number of the request's charges
---@param at integer their place in `requests`
---@param verdict_at integer the place of its answer
---@param is_skipped boolean
local function commit_slots(n, at, verdict_at, is_skipped)
  local wanted, not_refunded = {}, {}
  for i = 1, n do
    local must_leave, _ = 0, nil
    local number, flags, cost, after = unpack_at('<HBd', requests, at)
    if flags >= 2 then
      must_leave, _, after = unpack_at('<dd', requests, after)
    end
    local log = buckets[number] and buckets[number].log
    local taken = log and (answer[verdict_at] == 1 or debt_maxes[i] >= 0) and costs[i] or 0
    if taken > 0 then
      slots.occupy(log, taken)
    elseif taken < 0 then
      not_refunded[i] = slots.refund(log, min(-taken, EXACT_MAX), must_leave)
    end
    at, wanted[i] = after, log and (is_skipped and 0 or cost - taken + must_leave)
  end
  for i = 1, n do
    if wanted[i] then
      local bucket, fits = buckets[charged[i]], answer[verdict_at + 4 * i - 3] == 1
      local level = slots.level(bucket.log, bucket.burst)
      levels[charged[i]], answer[verdict_at + 4 * i - 2] = level, level
      answer[size + 1] = slots.time_to_free(bucket.log, 1)
      answer[size + 2] = fits and 0 or slots.time_to_free(bucket.log, wanted[i] - level)
      answer[size + 3] = not_refunded[i] or 0
      size = size + 3
    end
  end
end
