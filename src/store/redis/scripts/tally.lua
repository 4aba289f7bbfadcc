-- The tally: how much room and how many keys a shard's receipts take. Follows core.lua.
--
-- It is stored as '<dddH': the lifetime, the room, the keys, and the number of layouts; for each layout
-- '<dd': its pages and its last issue; for each slice of time, oldest first, '<I4I4I4': its end in seconds,
-- its room and its keys. A receipt counts in the slice of its issue, and a key in that of its newest receipt,
-- until the whole slice has expired.
local SLICES, SLICE_BYTES = 32, 12

---@class Tally
---@field lifetime number
---@field width number of a slice, a multiple of a second
---@field room number
---@field keys number
---@field layouts table<number, number> the last issue, by the number of pages; 0 for a key each
---@field stored string
---@field first integer the place in `stored` of the oldest slice that counts
---@field changes table<number, { room: number, keys: number }> by the end of their slice

---@param stored string|false
---@param lifetime? number defaults to the stored one
---@return Tally
local function load_tally(stored, lifetime)
  local value, layouts = stored or pack('<dddH', 0, 0, 0, 0), {}
  local stored_lifetime, room, keys, layout_count, at = unpack_at('<dddH', value)
  local kept_for = lifetime or stored_lifetime
  for _ = 1, layout_count do
    local pages, last_issue = unpack_at('<dd', value, at)
    layouts[pages], at = now < last_issue + kept_for and last_issue or nil, at + 16
  end
  while at < #value do
    local ends, its_room, its_keys = unpack_at('<I4I4I4', value, at)
    if now < ends * 1000000 + kept_for then
      break
    end
    room, keys, at = room - its_room, keys - its_keys, at + SLICE_BYTES
  end
  return {
    lifetime = kept_for, width = math.max(math.floor(kept_for / SLICES / 1000000), 1) * 1000000, room = room,
    keys = keys, layouts = layouts, stored = value, first = at, changes = {},
  }
end

-- Adds to the slice of `time`.
---@param tally Tally
---@param time number
---@param room number
---@param keys number
local function add_to_tally(tally, time, room, keys)
  local ends = (time - time % tally.width + tally.width) / 1000000
  local change = tally.changes[ends]
  if change then
    change.room, change.keys = change.room + room, change.keys + keys
  else
    tally.changes[ends] = { room = room, keys = keys }
  end
  tally.room = tally.room + room
end

-- Decodes only the slices that have changed. None falls below zero: it may never have counted what has gone.
---@param key string
---@param tally Tally
local function save_tally(key, tally)
  local changed, value, layouts, newer = {}, tally.stored, '', ''
  for ends in pairs(tally.changes) do
    changed[#changed + 1] = ends
  end
  table.sort(changed)
  local last = #value -- what follows is in `newer`
  for i = #changed, 1, -1 do
    local ends, change, room, keys, behind = changed[i], tally.changes[changed[i]], 0, 0, last
    while behind > tally.first and unpack_at('<I4', value, behind - SLICE_BYTES + 1) > ends do
      behind = behind - SLICE_BYTES
    end
    local unchanged = string.sub(value, behind + 1, last)
    last = behind
    if last > tally.first and unpack_at('<I4', value, last - SLICE_BYTES + 1) == ends then
      last, room, keys = last - SLICE_BYTES, unpack_at('<I4I4', value, last - 7)
    end
    local new_room, new_keys = math.max(room + change.room, 0), math.max(keys + change.keys, 0)
    tally.room, tally.keys = tally.room + new_room - room - change.room, tally.keys + new_keys - keys
    newer = pack('<I4I4I4', ends, new_room, new_keys) .. unchanged .. newer
  end
  for pages, last_issue in pairs(tally.layouts) do
    layouts = layouts .. pack('<dd', pages, last_issue)
  end
  local head = pack('<dddH', tally.lifetime, tally.room, tally.keys, #layouts / 16)
  put(key, now + tally.lifetime, head .. layouts .. string.sub(value, tally.first, last) .. newer)
end
