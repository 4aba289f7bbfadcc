-- Shrinks leases of permits (the slots of concurrency limits) before the region asks the pool for new ones,
-- but never below the permits that callers hold. Concatenated after tables.lua, counted.lua and leases.lua.
--
-- KEYS[2..]  the lease of each bucket, then the permits of each bucket
-- ARGV[4]    for each bucket '<dd': the seq of the coming lease request, the most burst to keep
-- ARGV[5]    for each bucket: see load_counts
-- ARGV[6]    only if the call is sent again, '<d' for each bucket: the permits that it has reported as held
-- Answer     K, '<d': now; for each bucket '<dd': the permits still available, the permits to report as held
local refusal = check_call() or record_sequence()
if refusal then
  return refusal
end
local n = (#KEYS - 1) / 2
define_tables()
local leases = tables.load(n + 1)
local counts = load_counts(n + 2, leases, 0)
local answer, offset = { 'K', pack('<d', now) }, 1

for i = 1, n do
  local bucket, count = leases[i], counts[i]
  local seq, burst
  seq, burst, offset = unpack_at('<dd', ARGV[4], offset)
  local reserve = own_limit(count)
  local above = max(count.stored - reserve, 0)
  burst = max(above, floor(burst / UNIT)) * UNIT
  burst = ARGV[6] and min(burst, (unpack_at('<d', ARGV[6], i * 8 - 7))) or burst
  if burst < bucket.burst or bucket.lease_rate > 0 then
    bucket.burst, bucket.lease_rate, bucket.dirty = min(bucket.burst, burst), 0, true
  end
  fence(bucket, seq, now + PERMIT_LEASE_MAX)
  local leased = floor(bucket.burst / UNIT)
  answer[i + 2] = pack('<dd', max(reserve + leased - count.stored, 0) * UNIT, max(leased, above) * UNIT)
end
tables.save(leases)
return table.concat(answer)
