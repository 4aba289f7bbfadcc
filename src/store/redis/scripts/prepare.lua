-- Reads token buckets and shrinks their leases, before lease requests. Follows core.lua and leases.lua.
--
-- ARGV[4]  for each bucket '<dddddd': the seq of the coming lease request; the most burst and rate to keep
--          (a negative rate marks an allotment, which keeps `burst` tokens in total); the reserve rate to
--          lend, and for how long (0: no new loan); the allotment's total as the pool counts it
-- Answer   K, '<d': now; for each bucket '<Bddddd': whether it had a lease or allotment; the new level; the
--          tokens removed; the lease's new burst and rate; the rate on loan
local refusal = enter()
if refusal then
  return refusal
end
local buckets = load()
local answer, offset = { 'K', pack('<d', now) }, 1

for i = 1, #buckets do
  local bucket = buckets[i]
  local seq, burst, lease_rate, lend, length, counted
  seq, burst, lease_rate, lend, length, counted, offset = unpack_at('<dddddd', ARGV[4], offset)
  local had_lease = (bucket.burst > 0 or bucket.lease_rate > 0) and 1 or 0
  local returned = 0
  if lease_rate < 0 then
    had_lease = bucket.seq and bucket.deadline == EXACT_MAX and 1 or 0
    returned = shrink_allotment(bucket, burst, counted)
  else
    if burst < bucket.burst or lease_rate < bucket.lease_rate then
      bucket.burst, bucket.lease_rate, bucket.dirty =
        min(bucket.burst, burst), min(bucket.lease_rate, lease_rate), true
    end
    local above = bucket.level - min(bucket.cap + bucket.burst, EXACT_MAX)
    if above >= 0 then
      bucket.level, bucket.rem, returned = bucket.level - above, 0, above
    end
  end
  fence(bucket, seq, now + LEASE_MAX)
  if length > 0 then
    bucket.lent_rate, bucket.lent_until =
      max(bucket.lent_rate or 0, lend), max(bucket.lent_rate and bucket.lent_until or 0, late + length)
  end
  answer[i + 2] = pack('<Bddddd', had_lease, bucket.level, returned, bucket.burst, bucket.lease_rate,
    bucket.lent_rate or 0)
end
save(buckets)
return table.concat(answer)
