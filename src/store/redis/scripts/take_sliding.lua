-- Decides a uniform batch on a pooled sliding limit. Follows take.lua, which describes the call.
if #ARGV == 5 then
  define_slots()
  local cost = unpack_at('<d', ARGV[4])
  local _, reserve, span, grain = unpack_at('<dddd', ARGV[3])
  local requests, states, times = { string.byte(ARGV[5], 1, -1) }, {}, {}
  local keep_untils, values, others = {}, {}, {}
  for i = 1, #stored do
    local old, bucket = stored[i], nil
    local before_log, rem, at, shown_rate, leased
    if not old then
      _, rem, at, shown_rate, leased = settle_absent(0, 0, -1, 0)
    elseif #old % 2 == 1 then
      before_log = string.sub(old, 1, string.byte(old, -1))
      _, rem, at, shown_rate, leased = settle_plain(before_log, 0, 0)
    end
    if not leased then
      bucket = read(i, old)
      shown_rate, leased = current_rate(bucket), bucket.burst
    end
    local log = bucket and bucket.log or slots.open(old, reserve, span, grain)
    local level = slots.level(log, leased)
    local left = level
    for _ = 1, requests[i] do
      left = cost <= left and left - cost or left
    end
    slots.occupy(log, level - left)
    states[3 * i - 2] = level
    states[3 * i - 1] = shown_rate
    states[3 * i] = reserve + leased < EXACT_MAX and reserve + leased or EXACT_MAX
    times[2 * i - 1] = slots.time_to_free(log, 1)
    times[2 * i] = cost > left and slots.time_to_free(log, cost - left) or 0
    if bucket then
      bucket.dirty, others[#others + 1] = bucket.dirty or left < level, bucket
    elseif left < level then
      local keep_until, value = encode_plain(before_log, 0, rem, at, 0, 0, 0, log.last_at)
      keep_untils[i], values[i] = keep_until, slots.encode(log, value)
    end
  end
  for i = 1, #stored do
    if values[i] then
      put(KEYS[i + 1], keep_untils[i], values[i])
    end
  end
  save(others)
  return pack('<c1d' .. string.rep('d', #states), 'K', now, unpack(states))
    .. pack('<' .. string.rep('d', #times), unpack(times))
end
