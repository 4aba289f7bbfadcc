-- Writes a decided request's charges on sliding-window limits to their logs (see slots.lua). take.lua checks
-- those charges like any other, but a refund carries its age in place of the level that it must leave.
-- Concatenated after take_load.lua.
--
-- Answer  for each such charge: the three numbers of `SlotOutcome::new`
local occupy_slots, commit_slots

if slots then
  local not_refunded = {}

  -- For a request that took the fast path: logs its charges on sliding-window limits, and appends their
  -- outcomes to the answer.
  ---@param at integer its place in `requests`
  ---@param n integer the number of its charges
  function occupy_slots(at, n)
    for place = at + 1, at + n + n, 2 do
      local log = logs[requests[place]]
      if log then
        slots.occupy(log, requests[place + 1])
        answer[size + 1] = slots.time_to_free(log, 1)
        answer[size + 2] = 0
        answer[size + 3] = 0
        size = size + 3
      end
    end
  end

  -- Like `occupy_slots`, for any other request. The lists have an element for each charge.
  ---@param n integer the number of the request's charges on buckets
  ---@param charged integer[] the numbers of their keys
  ---@param costs number[] what each has taken, if it stands
  ---@param debt_maxes number[]
  ---@param wanted number[] the level that each needs, or a refund's age
  ---@param first integer the place before their levels in `answer`
  ---@param verdict_at integer the place of the request's verdict in `flags`
  function commit_slots(n, charged, costs, debt_maxes, wanted, first, verdict_at)
    for i = 1, n do
      local log, taken = logs[charged[i]], (flags[verdict_at] == 1 or debt_maxes[i] >= 0) and costs[i] or 0
      not_refunded[i] = log and taken < 0 and slots.refund(log, min(-taken, EXACT_MAX), wanted[i]) or 0
      if log and taken > 0 then
        slots.occupy(log, taken)
        wanted[i] = wanted[i] - taken
      end
    end
    for i = 1, n do
      local log = logs[charged[i]]
      if log then
        local level = slots.level(log, log.leased)
        levels[charged[i]], answer[first + i] = level, level
        answer[size + 1] = slots.time_to_free(log, 1)
        answer[size + 2] = flags[verdict_at + i] == 1 and 0 or slots.time_to_free(log, wanted[i] - level)
        answer[size + 3] = not_refunded[i]
        size = size + 3
      end
    end
  end
end
