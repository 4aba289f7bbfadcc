-- Installs the leases that the pool has granted in token buckets. Concatenated after tables.lua and
-- leases.lua.
--
-- ARGV[4]  for each bucket '<ddddddddd': seq, push, tokens granted so far under seq, burst, rate, deadline,
--          incarnation (0: the lease does not stay), kept burst, kept rate
-- Answer   K, '<d': now; for each bucket '<d': its new level
local refusal = check_call() or record_sequence()
if refusal then
  return refusal
end
define_tables()
local buckets = tables.load(#KEYS)
local answer = { 'K', pack('<d', now) }

for i = 1, #buckets do
  local bucket = buckets[i]
  install(bucket, unpack_at('<ddddddddd', ARGV[4], i * 72 - 71))
  answer[i + 2] = pack('<d', bucket.level)
end
tables.save(buckets)
return table.concat(answer)
