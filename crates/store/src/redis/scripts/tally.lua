-- The *tally*: a key that counts how much capacity (*room*) and how many keys a shard's *receipts* (records
-- of idempotency ids) use. A *layout* is one number of pages over which receipts have been spread.
-- Concatenated after core.lua.
--
-- It is stored as '<dddH': the lifetime, the room, the keys, and the number of layouts; for each layout
-- '<dd': its pages and its last issue; for each slice of time, oldest first, '<I4I4I4': its end in seconds,
-- its room and its keys. A receipt counts in the slice of its issue, and a key in that of its newest receipt,
-- until the whole slice has expired.
local SLICES, SLICE_BYTES = 32, 12

---@class Tally
---@field lifetime number
---@field room number
---@field keys number as stored
---@field layouts table<number, number> the last issue, by the number of pages; 0 for a key each
---@field add fun(time: number, room: number, keys: number) adds to the slice of `time`
---@field save fun(key: string)

---@param stored string|false
---@param lifetime? number defaults to the stored one
---@return Tally
local function load_tally(stored, lifetime)
  local value, layouts = stored or pack('<dddH', 0, 0, 0, 0), {}
  -- `first` becomes the offset of the oldest time slice that has not expired.
  local stored_lifetime, all_room, all_keys, layout_count, first = unpack_at('<dddH', value)
  local kept_for = lifetime or stored_lifetime
  for _ = 1, layout_count do
    local pages, last_issue = unpack_at('<dd', value, first)
    layouts[pages], first = now < last_issue + kept_for and last_issue or nil, first + 16
  end
  while first < #value do
    local ends, room, keys = unpack_at('<I4I4I4', value, first)
    if now < ends * 1000000 + kept_for then
      break
    end
    all_room, all_keys, first = all_room - room, all_keys - keys, first + SLICE_BYTES
  end
  local width = max(floor(kept_for / SLICES / 1000000), 1) * 1000000
  -- The end times of the changed slices, and the changes to room and keys by end time.
  local changed, more_room, more_keys = {}, {}, {}
  local tally = { lifetime = kept_for, room = all_room, keys = all_keys, layouts = layouts }

  function tally.add(time, room, keys)
    local ends = (time - time % width + width) / 1000000
    local earlier = more_room[ends]
    if earlier then
      more_room[ends], more_keys[ends] = earlier + room, more_keys[ends] + keys
    else
      changed[#changed + 1], more_room[ends], more_keys[ends] = ends, room, keys
    end
    tally.room = tally.room + room
  end

  -- Stores the tally, decoding only the time slices that have changed. No slice falls below zero, even if a
  -- receipt that it never counted is removed.
  function tally.save(key)
    if not changed[1] then
      return
    end
    table.sort(changed)
    local last, newer, head = #value, '', '' -- what follows `last` is in `newer`
    for i = #changed, 1, -1 do
      local ends, behind, room, keys = changed[i], last + SLICE_BYTES, 0, 0
      local its_end
      repeat
        behind, its_end = behind - SLICE_BYTES, 0
        if behind > first then
          its_end, room, keys = unpack_at('<I4I4I4', value, behind - SLICE_BYTES + 1)
        end
      until its_end <= ends
      local unchanged = behind < last and string.sub(value, behind + 1, last) or ''
      if its_end == ends then
        last = behind - SLICE_BYTES
      else
        last, room, keys = behind, 0, 0
      end
      local new_room, new_keys = max(room + more_room[ends], 0), max(keys + more_keys[ends], 0)
      all_room, all_keys = all_room + new_room - room, all_keys + new_keys - keys
      newer = pack('<I4I4I4', ends, new_room, new_keys) .. unchanged .. newer
    end
    for pages, last_issue in pairs(layouts) do
      head = head .. pack('<dd', pages, last_issue)
    end
    head = pack('<dddHc0', kept_for, all_room, all_keys, #head / 16, head)
    -- The tally must outlast the pages whose padding records extend their TTL: see receipt_pages.lua.
    put(key, now + 1.5 * kept_for, head .. string.sub(value, first, last) .. newer)
  end

  return tally
end
