-- Decides a batch of requests, in order. Each takes all of its charges or none. Must match `quota::bucket`
-- exactly. Concatenated after all other files of its script except take_save.lua.
--
-- A *step* is a request's operation on its *receipt* (the record of its idempotency id). *Permits* are the
-- slots of concurrency limits. An *unconditional* charge is taken even if its request is denied.
--
-- KEYS[2..]  buckets; leases of permits; counts of usage; with receipts two tallies and each step's page;
--            with a sequence number the daemon's numbers; counted limits; pages of reports' ids; with usage
--            the set of unreported counts; with ARGV[9] the key for a copy of the answer; the steps' own keys
-- ARGV[4]    doubles. First the numbers of buckets, leases of permits, counts of usage and steps; 1 if
--            SETRANGE may be tried; 0 if all requests only release permits, which a full Redis allows; the
--            number of own keys, which is that of the steps or 0.
--            For each request: the number of its charges, plus WITH_STEP, plus UNUSUAL. For each charge:
--            the number of its key plus PER_RULE times its rule; its cost (0 reads, negative refunds). A
--            bucket's rule is 1 if the charge is not enforced; plus 8 if `DebtRule::spent_min`
--            follows; plus 4 if the two numbers of an `Overdraw` do; plus 2 if two more do: the level that it
--            must leave in place of the overdraft, and the debt limit of an unconditional charge (else -1).
--            The charges of usage.lua come last.
-- ARGV[5..]  those of take_counts.lua, receipts.lua, usage.lua and tables.lua. One that is not needed is
--            empty or absent.
-- Answer     K; '<H': the number of flags; the flags, a byte each; doubles.
--            The flags: 1 if SETRANGE was refused, and 2 if Redis takes no writes, not even the number; plus
--            4 if the steps have found that no receipt has a key of its own.
--            For each request: ALL_FIT, or else whether it is allowed and whether each charge on a bucket
--            fits; then the outcome of its step.
--            The doubles: now; for each bucket and lease its rate and cap; for each request the new level of
--            each bucket, then the answers of take_counts.lua, receipts.lua, usage.lua and take_slots.lua. A
--            level above the cap shows the dropped part of a refund.
--
-- A request is UNUSUAL unless all its charges have rule 0 and use something, each on another bucket, and the
-- batch has no counted limits.
local WITH_STEP, UNUSUAL = 256, 512
local ALL_FIT = 2

-- These lists have an element for each charge of the current request. `debt_maxes` is negative unless the
-- charge is unconditional.
local charged, costs, debt_maxes, wanted = {}, {}, {}, {}
local at, last = 8, #requests - 1
while at <= last do
  local n, has_step, is_skipped, is_usual = requests[at], false, false, true
  if n >= WITH_STEP then
    n, has_step, is_usual = n % WITH_STEP, n % UNUSUAL >= WITH_STEP, n < UNUSUAL
    is_skipped = has_step and not begin_step()
  end
  local first, is_allowed = size, true
  flag_count = flag_count + 1

  -- The fast path, for a request that is not UNUSUAL and whose charges all fit. Nearly every request takes
  -- it.
  if is_usual and not is_skipped then
    for place = at + 1, at + n + n, 2 do
      local k = requests[place]
      local level = levels[k] - requests[place + 1]
      if level < floors[k] then
        for undone = place - 2, at + 1, -2 do
          levels[requests[undone]] = levels[requests[undone]] + requests[undone + 1]
        end
        size, is_usual = first, false
        break
      end
      size = size + 1
      levels[k] = level
      answer[size] = level
    end
  end

  if is_usual and not is_skipped then
    flags[flag_count] = ALL_FIT
    if has_step then
      finish_step(true, false)
    end
    if slots then
      occupy_slots(at, n)
    end
    at = at + n + n + 1
  else
    -- Take the charges on buckets. Meanwhile `answer` holds the levels before them, for a rollback. A request
    -- that its receipt skips only reads.
    local verdict_at, needs_write_off, usages = flag_count, false, n
    at, n = at + 1, 0
    while usages > 0 and requests[at] % PER_RULE <= last_bucket do
      local k, cost, outside, debt_max = requests[at] % PER_RULE, requests[at + 1], 0, -1
      local rule, must_leave = (requests[at] - k) / PER_RULE, cost < 0 and 0 or floors[k]
      at, n, usages = at + 2, n + 1, usages - 1
      local is_too_high = false
      if rule >= 8 then
        rule, is_too_high, at = rule - 8, answer[k + k - 1] - levels[k] < requests[at], at + 1
      end
      if rule >= 4 then
        rule, outside, at = rule - 4, requests[at] - max(answer[k + k - 1] - requests[at + 1], 0), at + 2
      end
      if rule >= 2 then
        rule, must_leave, debt_max, at = rule - 2, requests[at], requests[at + 1], at + 2
      end
      if outside > 0 then -- see DebtRule::floor
        must_leave = must_leave
          - max(min(outside, must_leave - (table_of[k] and table_of[k].missing or 0)), 0)
      end
      if is_skipped then
        rule, cost, must_leave, debt_max, is_too_high = 1, 0, 0, -1, false
      end
      local level = levels[k]
      local fits = cost < 0 or cost + must_leave <= level and not is_too_high
      if logs[k] then
        wanted[n] = cost < 0 and must_leave or cost + must_leave
      end
      if cost < 0 or debt_max >= 0 then
        levels[k], needs_write_off = min(max(level - cost, -EXACT_MAX), EXACT_MAX), true
      elseif fits then
        levels[k] = level - cost
      else
        cost = 0
      end
      is_allowed = is_allowed and (fits or rule == 1)
      charged[n], costs[n], debt_maxes[n] = k, cost, debt_max
      answer[first + n], flags[verdict_at + n] = level, fits and 1 or 0
    end
    size, flag_count = first + n, verdict_at + n
    if counted_limits then
      is_allowed = counted_limits.decide(is_allowed, is_skipped)
    end

    -- A denied request keeps only its unconditional charges.
    flags[verdict_at] = is_allowed and 1 or 0
    if not is_allowed then
      for i = n, 1, -1 do
        levels[charged[i]] = answer[first + i]
      end
      for i = 1, n do
        if debt_maxes[i] >= 0 then
          levels[charged[i]] = min(max(levels[charged[i]] - costs[i], -EXACT_MAX), EXACT_MAX)
        end
      end
    end
    for i = 1, n do
      local k = charged[i]
      answer[first + i] = levels[k]
      if costs[i] ~= 0 and (is_allowed or debt_maxes[i] >= 0) then
        found[k] = false
      end
    end

    -- Writes off debt above each charge's limit, and drops refunds above the capacity.
    for i = 1, needs_write_off and n or 0 do
      local k = charged[i]
      local cap = answer[k + k - 1]
      local least = debt_maxes[i] >= 0 and min(-debt_maxes[i], cap)
      if least and levels[k] < least then
        levels[k], found[k] = least, false
      end
      if costs[i] < 0 and levels[k] >= cap then
        dropped = dropped or {}
        dropped[k], levels[k] = dropped[k] or levels[k] - cap, cap
        if rems[k] then
          rems[k], found[k], patch_from[k] = nil, false, NEVER
        end
      end
    end

    if has_step then
      finish_step(is_allowed, is_skipped)
    end
    for _ = 1, usages do
      at = count_usage(at, is_allowed, is_skipped)
    end
    if slots then
      commit_slots(n, charged, costs, debt_maxes, wanted, first, verdict_at)
    end
    dropped = nil
  end
end
