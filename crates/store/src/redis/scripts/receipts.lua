-- *Receipts*: records of requests' idempotency ids, which keep a retry from being charged again. Must match
-- `store::receipt`. Concatenated after receipt_pages.lua.
--
-- A *step* is one request's operation on its receipt. Receipts are packed into strings called *pages*, and
-- the *tally* counts how much capacity (*room*) they use.
--
-- KEYS     A page's key is the tally's, followed by 'PAGES:NUMBER'. The second tally is that of 0.3.0.
-- ARGV[7]  '<dd': the lifetime and the number of pages. For each step: a byte with the action, plus BRIEF
--          for a brief receipt, plus SAME_PAGE if an earlier step has its page, plus MAY_HAVE_EXPIRED if it
--          applies without a receipt too; '<d', the most room; the mark and content of its record; the other
--          12 bytes of the digest; '<I4', whose remainder is the number of its page
-- Answer   for a step that is FOUND: whether the digest is the same, whether the receipt is settled, its age,
--          and the time of its windows
local READ, ISSUE, SETTLE, REVOKE, RETIRE, BRIEF, SAME_PAGE, MAY_HAVE_EXPIRED = 0, 1, 2, 3, 4, 8, 16, 32
local REPEATED, SETTLED = 2, 3
local DENIED, APPLIED, NO_ROOM, ABSENT, FOUND = 0, 1, 2, 3, 4
local HEAD_BYTES, STEP_BYTES, DIGEST_AT, PAGE_AT = 16, 43, 23, 39
local OWN_KEY_ROOM, RETIRED_LIFETIME, BRIEF_LIFETIME = 7, 12000000, 60000000
local begin_step, finish_step, has_own_keys

if step_count > 0 then
  local steps, lifetime, tally_key, find = ARGV[7], tally.lifetime, last_count + 1, string.find
  local page_count = unpack_at('<d', steps, 9)

  -- An upper bound on the capacity used by receipts that release 0.3.0 has written. That release's tally is
  -- '<ddd': when a period of one lifetime began, and the number of receipts of that period and of the one
  -- before.
  local tally_of_0_3, room_of_0_3 = stored[tally_key + 1], 0
  if tally_of_0_3 then
    local began, issued, before = unpack_at('<ddd', tally_of_0_3)
    local periods = (now - began) / lifetime
    room_of_0_3 = OWN_KEY_ROOM * (periods < 1 and issued + before or periods < 2 and issued or 0)
  end

  -- Receipts from before an upgrade, or from another `receipts.memory_mib`, may be under other keys. See
  -- `Tally.layouts`.
  has_own_keys = room_of_0_3 > 0 or tally.layouts[0]
  local other_layouts = has_own_keys and own_key_count > 0 and { 0 } or {}
  for layout in pairs(tally.layouts) do
    if layout ~= page_count and layout > 0 then
      other_layouts[#other_layouts + 1] = layout
    end
  end

  -- The state of the current step: the index of its page's key, its offset in ARGV[7], its fields, and the
  -- receipt that it has found.
  local k, step_at = tally_key + 1, HEAD_BYTES + 1 - STEP_BYTES
  local action, most_room, mark, content, page = 0, 0, '', '', ''
  ---@type Receipt?
  local receipt

  -- The time of issue, backdated if necessary so that the receipt expires within `left`.
  ---@param issued_at number
  ---@param left number
  ---@return number
  local function backdated(issued_at, left)
    local time = now + left - lifetime
    return time < issued_at and time - time % 1000 or issued_at
  end

  ---@param pages number
  ---@return Receipt?
  local function find_in_layout(pages)
    local key = pages == 0 and keys[#keys - last_fetched + k]
      or format('%s%d:%d', keys[tally_key], pages, unpack_at('<I4', steps, step_at + PAGE_AT) % pages)
    -- Some servers refuse a key that the call has not named.
    local value = try('GET', key)
    if type(value) ~= 'string' then
      return nil
    elseif pages > 0 then
      return find_in_page(key, value, mark)
    end
    local stage, digest, issued_at, windows_at = unpack_at('<Bc16dd', value)
    return now < issued_at + lifetime and {
      key = key, value = value, at = false, stage = stage, digest = digest, issued_at = issued_at,
      windows_at = windows_at,
    } or nil
  end

  -- Finds the next step's receipt, and returns whether the step applies.
  ---@return boolean
  function begin_step()
    k, step_at = k + 1, step_at + STEP_BYTES
    action, most_room, mark, content = unpack_at('<Bdc7c11', steps, step_at)
    if action >= SAME_PAGE then
      action, page = action >= MAY_HAVE_EXPIRED and action or action - SAME_PAGE, call('GET', keys[k]) or ''
    else
      page = stored[k] or ''
    end
    receipt = page ~= '' and find(page, mark, 1, true) and find_in_page(keys[k], page, mark) or nil
    for i = 1, #other_layouts do
      receipt = receipt or find_in_layout(other_layouts[i])
    end
    local kind = action % BRIEF
    if not receipt then
      return kind == ISSUE or action >= MAY_HAVE_EXPIRED
    elseif kind == REVOKE then
      return receipt.stage == ISSUED
    end
    return (kind == SETTLE or kind == RETIRE) and receipt.stage ~= SETTLED
  end

  -- Applies the current step to its receipt and appends the outcome to the answer, once its request is
  -- decided.
  ---@param is_allowed boolean
  ---@param is_skipped boolean
  function finish_step(is_allowed, is_skipped)
    local kind, outcome, is_full = action % BRIEF, APPLIED, tally.room + room_of_0_3 >= most_room
    if is_skipped and receipt then
      local digest = unpack_at('c' .. #receipt.digest, steps, step_at + DIGEST_AT)
      answer[size + 1] = receipt.digest == digest and 1 or 0
      answer[size + 2] = receipt.stage == SETTLED and 1 or 0
      answer[size + 3] = now - receipt.issued_at
      answer[size + 4] = receipt.windows_at
      size, outcome = size + 4, FOUND
      if kind == ISSUE and receipt.stage == ISSUED then
        receipt.stage = REPEATED
        write_receipt(receipt, receipt.issued_at)
      end
    elseif is_skipped then
      outcome = kind == READ and is_full and NO_ROOM or ABSENT
    elseif not is_allowed then
      outcome = DENIED
    elseif receipt then
      local issued_at = receipt.issued_at
      receipt.stage, receipt.digest = SETTLED, unpack_at('c16', steps, step_at + DIGEST_AT)
      if kind ~= SETTLE then
        tally.add(issued_at, receipt.at and -1 or -OWN_KEY_ROOM, 0)
      end
      write_receipt(receipt,
        kind == SETTLE and issued_at or kind == RETIRE and backdated(issued_at, RETIRED_LIFETIME))
    elseif kind == ISSUE and is_full then
      outcome = NO_ROOM
    elseif kind == ISSUE then
      tally.layouts[page_count] = this_ms
      add_record(keys[k], page, mark, content,
        action >= BRIEF and backdated(this_ms, BRIEF_LIFETIME) or this_ms)
    end
    flag_count = flag_count + 1
    flags[flag_count] = outcome
  end
end
