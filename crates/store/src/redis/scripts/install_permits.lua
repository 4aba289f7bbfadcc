-- Installs leases of permits (the slots of concurrency limits). Concatenated after tables.lua, counted.lua
-- and leases.lua.
--
-- KEYS[2..]  the lease of each bucket, then the permits of each bucket
-- ARGV[4]    for each bucket '<ddddd': seq, push, burst, rate, deadline
-- ARGV[5]    for each bucket: see load_counts
-- Answer     K, '<d': now; for each bucket '<d': the permits available afterwards
local refusal = check_call() or record_sequence()
if refusal then
  return refusal
end
local n = (#KEYS - 1) / 2
define_tables()
local leases = tables.load(n + 1)
local answer, offset = { 'K', pack('<d', now) }, 1

for i = 1, n do
  local seq, push, burst, lease_rate, deadline
  seq, push, burst, lease_rate, deadline, offset = unpack_at('<ddddd', ARGV[4], offset)
  install(leases[i], seq, push, 0, burst, lease_rate, deadline, 0, 0, 0)
end
local counts = load_counts(n + 2, leases, 0)
for i = 1, n do
  local count = counts[i]
  answer[i + 2] = pack('<d', max(own_limit(count) + count.leased - count.stored, 0) * UNIT)
end
tables.save(leases)
return table.concat(answer)
