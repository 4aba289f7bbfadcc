-- The logs of sliding-window limits that have a pool. Each admitted token occupies a *slot* for one window,
-- and the *log* says when the slots free. Concatenated after core.lua, and must match `quota::bucket::slots`
-- exactly.
--
-- The key of such a limit holds a bucket without level or reserve, for the lease. Then come the log's
-- entries, oldest first, each '<dd': when its slots free, and how many. The newest is there even if it is
-- empty. Last is '<dB': the sum of all entries, and the length of the bucket. So only these values have an
-- odd length.
local ENTRY_BYTES = 16
local USED_MAX = 4503599627370495

---@class SlotLog
---@field older string the entries before the newest
---@field last_at number
---@field last number the slots of the newest entry; 0 only if the log is empty
---@field used number
---@field reserve number 0 while lost data may have occupied it
---@field span number
---@field grain number
---@field leased number the burst of the lease when its bucket was read

-- Lua defines a script's functions anew in each call, so these are defined only once a call meets a log.
function define_slots()
  slots = {}

  -- Reads the log in `value`, without the slots that have freed.
  ---@param value string|false
  ---@param reserve number
  ---@param span number
  ---@param grain number
  ---@return SlotLog
  function slots.open(value, reserve, span, grain)
    local older, last_at, last, used, at = '', 0, 0, 0, 0
    if value then
      last_at, last, used, at = unpack_at('<dddB', value, #value - LOG_END_BYTES + 1)
    end
    if value and last_at > now then
      local frees_at, freed = unpack_at('<dd', value, at + 1)
      while frees_at <= now do
        used, at = used - freed, at + ENTRY_BYTES
        frees_at, freed = unpack_at('<dd', value, at + 1)
      end
      older = string.sub(value, at + 1, -LOG_END_BYTES - 1)
    else
      last_at, last, used = 0, 0, 0
    end
    reserve = (dataset_full or now >= dataset_start + span) and reserve or 0
    return {
      older = older, last_at = last_at, last = last, used = used,
      reserve = reserve, span = span, grain = grain, leased = 0,
    }
  end

  ---@param log SlotLog
  ---@param bucket string
  ---@return string
  function slots.encode(log, bucket)
    return bucket .. log.older .. pack('<dddB', log.last_at, log.last, log.used, #bucket)
  end

  ---@param log SlotLog
  ---@return string
  function slots.entries(log)
    return log.last > 0 and log.older .. pack('<dd', log.last_at, log.last) or ''
  end

  ---@param log SlotLog
  ---@param leased number
  ---@return number
  function slots.level(log, leased)
    local all = log.reserve + leased
    return (all < EXACT_MAX and all or EXACT_MAX) - log.used
  end

  ---@param log SlotLog
  ---@param tokens number
  function slots.occupy(log, tokens)
    local frees_at, last_at, room = late + log.span, log.last_at, USED_MAX - log.used
    tokens = tokens < room and tokens or room
    if tokens <= 0 then
      return
    end
    if last_at < frees_at - frees_at % log.grain then
      log.older, log.last = slots.entries(log), 0
    end
    log.last_at = last_at > frees_at and last_at or frees_at
    log.last, log.used = log.last + tokens, log.used + tokens
  end

  -- Refunds `tokens` by freeing slots that were occupied `age` ago. Returns the tokens for which no occupied
  -- slot was left.
  ---@param log SlotLog
  ---@param tokens number
  ---@param age number
  ---@return number
  function slots.refund(log, tokens, age)
    local entries, from, due = slots.entries(log), late + log.span - age, min(tokens, log.used)
    local before = #entries
    while before > 0 and unpack_at('<d', entries, before - ENTRY_BYTES + 1) >= from do
      before = before - ENTRY_BYTES
    end
    -- The entries between the offsets `before` and `after` are removed. `rest` remains of the last one
    -- touched.
    local after, rest = before, ''
    log.used, tokens = log.used - due, tokens - due
    while due > 0 do
      local at = after < #entries and after or before - ENTRY_BYTES
      local frees_at, occupied = unpack_at('<dd', entries, at + 1)
      rest = occupied > due and pack('<dd', frees_at, occupied - due) or ''
      before, after, due = min(before, at), max(after, at + ENTRY_BYTES), due - occupied
    end
    entries = string.sub(entries, 1, before) .. rest .. string.sub(entries, after + 1)
    log.older, log.last_at, log.last = string.sub(entries, 1, -ENTRY_BYTES - 1), 0, 0
    if log.used > 0 then
      log.last_at, log.last = unpack_at('<dd', entries, #log.older + 1)
    end
    return tokens
  end

  -- The time until `tokens` slots, and at least one, are free. If the log has fewer: the time until all are
  -- free, negated.
  ---@param log SlotLog
  ---@param tokens number
  ---@return number
  function slots.time_to_free(log, tokens)
    if tokens > log.used or log.used == 0 then
      return log.used > 0 and now - log.last_at or 0
    end
    for at = 1, #log.older, ENTRY_BYTES do
      local frees_at, occupied = unpack_at('<dd', log.older, at)
      tokens = tokens - occupied
      if tokens <= 0 then
        return frees_at - now
      end
    end
    return log.last_at - now
  end
end
