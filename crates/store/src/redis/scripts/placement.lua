-- Finds a shard's meta key, which records who owns the buckets. The key's name shows the *placement*: whether
-- a bucket's own id or its customer selects its shard (see placement.rs).
--
-- Under placement by bucket the meta key has the first name. Under placement by customer it has the second,
-- and the first holds a *barrier*: a sorted set, on which a GET fails. Without its barrier a dataset counts
-- as lost. Daemons of 0.7.0 go by that rule too, so the barrier is written while they share the data.

-- Returns the meta key's value, and whether the dataset is placed by customer.
---@param first string
---@param second string? a single server has none
---@return string|false, boolean
local function find_meta(first, second)
  local values = redis.call('MGET', first, second or first)
  if values[1] or redis.call('EXISTS', first) == 0 then
    return values[1], false
  end
  return values[2], second ~= nil
end
