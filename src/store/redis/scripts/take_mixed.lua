-- Decides the requests of a batch that is not uniform: see take.lua. Follows all other files of its script.
if counting then
  counting.load(last_key)
else
  load_buckets(#stored)
end

local request, byte = 0, string.byte
while offset <= #requests do
  local n, verdict_at = byte(requests, offset), size + 1
  request, offset, size, answer[verdict_at] = request + 1, offset + 1, verdict_at, 1
  local charges_at, has_step = offset, request == step_request
  local is_skipped = has_step and not receipts.begin()
  local is_allowed, needs_write_off = take_charges(n, is_skipped)
  if counting then
    is_allowed = counting.decide(is_allowed, is_skipped)
  end
  if not is_allowed then
    answer[verdict_at] = 0
    deny_charges(n)
  end
  commit_charges(n, is_allowed, verdict_at)
  if needs_write_off then
    write_off(n)
  end
  if slots then
    commit_slots(n, charges_at, verdict_at, is_skipped)
  end
  if has_step then
    receipts.finish(is_allowed, is_skipped)
  end
  while request == usage_request do
    usage.count(is_allowed, is_skipped)
  end
  dropped = nil
end

save_buckets()
if counting then
  counting.save()
end
if receipts then
  receipts.save()
end
local packed = pack('<c1' .. string.rep('d', size), 'K', unpack(answer))
if usage then
  usage.save(packed)
end
return packed
