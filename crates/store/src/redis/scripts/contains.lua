-- Reports which buckets are stored, and how many keys Redis has. Changes nothing. Concatenated after
-- tally.lua. A *tally* counts the keys that hold *receipts* (records of idempotency ids).
--
-- KEYS    those of the buckets, and then the tallies of receipts and of reports' ids
-- Answer  K, '<dd': the number of keys in Redis (0 if DBSIZE fails), and of this shard's keys for receipts;
--         for each bucket 'B': 1 if it is stored
local refusal = check_call(true)
if refusal then
  return refusal
end
local size = redis.pcall('DBSIZE')
local of_receipts = 0
for _, tally in ipairs(redis.call('MGET', KEYS[#KEYS - 1], KEYS[#KEYS])) do
  of_receipts = of_receipts + (tally and load_tally(tally).keys + 1 or 0)
end
local answer = { 'K', pack('<dd', type(size) == 'number' and size or 0, of_receipts) }
for i = 2, #KEYS - 2 do
  answer[i + 1] = pack('B', redis.call('EXISTS', KEYS[i]))
end
return table.concat(answer)
