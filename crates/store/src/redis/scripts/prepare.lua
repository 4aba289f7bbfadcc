-- Reads token buckets and shrinks their leases, before the region asks the pool for new ones. Concatenated
-- after tables.lua and leases.lua. An *allotment* is the lease of a quota.
--
-- ARGV[4]  for each bucket '<dddddd': the seq of the coming lease request; the burst, rate, tokens, kept
--          burst and kept rate of its `ShrinkTarget`. If that keeps its empty burst, the tokens are sent
--          as -1 minus their number. For an allotment: the seq; its total as the pool counts it; -1; the
--          tokens to keep; 0; 0.
-- ARGV[5]  only if the call is sent again, '<d' for each bucket: see PrepareAgain::answered
-- Answer   K, '<d': now; for each bucket '<ddddd': the new level; the tokens removed; the lease's new burst
--          and rate; how many entries of a sliding limit's log follow
local refusal = check_call() or record_sequence()
if refusal then
  return refusal
end
define_tables()
local buckets = tables.load(#KEYS)
local answer = {}

for i = 1, #buckets do
  local bucket = buckets[i]
  local seq, burst, lease_rate, tokens, kept_burst, kept_rate = unpack_at('<dddddd', ARGV[4], i * 48 - 47)
  local returned
  if lease_rate < 0 then
    returned = shrink_allotment(bucket, tokens, burst)
  else
    returned = shrink(bucket, burst, lease_rate, tokens, kept_burst, kept_rate)
  end
  if ARGV[5] and not bucket.log then
    local answered = unpack_at('<d', ARGV[5], i * 8 - 7)
    local more = max(lease_rate < 0 and bucket.burst - answered or answered - returned, 0)
    returned, bucket.level = returned + more, max(bucket.level - more, -EXACT_MAX)
    bucket.burst = bucket.deadline == EXACT_MAX and bucket.burst - more or bucket.burst
  end
  fence(bucket, seq, now + LEASE_MAX)
  local entries = bucket.log and slots.entries(bucket.log) or ''
  answer[i] = pack('<dddddc0', bucket.level, returned, bucket.burst, bucket.lease_rate, #entries / ENTRY_BYTES, entries)
end
tables.save(buckets)
return 'K' .. pack('<d', now) .. table.concat(answer)
