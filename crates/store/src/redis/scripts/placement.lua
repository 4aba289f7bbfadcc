-- Finds a shard's meta key, whose name tells the placement of its dataset (see placement.rs).
--
-- A daemon of 0.5.0 knows only the first name, and only placement by bucket. Under placement by customer the
-- meta key has the second name, and the first holds a *barrier*. That is a sorted set, so every script of
-- such a daemon fails when it reads the key, and changes nothing. Without its barrier a dataset counts as
-- lost, since that daemon may have started another.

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
