-- Keeps the idempotency ids of usage reports for a day, longer than those of other requests. Must match
-- `store::receipt::report_ids`. Concatenated after receipts.lua, which explains steps, pages and the tally.
--
-- KEYS     A page's key is the tally's, followed by 'day', the number of such pages, ':' and its own.
--          The key that ends with 'day' is a second tally, which counts these pages.
-- ARGV[7]  If any step keeps its id, the steps are followed by '<I4', the number of pages, and a byte for
--          each step: 1 if it does.
--
-- A page is a string of records, oldest first: '<c7c4I4', the mark, the start of the digest, and the second
-- of issue.
if step_count > 0 and #ARGV[7] > HEAD_BYTES + step_count * STEP_BYTES then
  local ID_BYTES, IDS_MAX = 15, 256
  local steps, begin_receipt, finish_receipt = ARGV[7], begin_step, finish_step
  local pages, flags_at = unpack_at('<I4', steps, HEAD_BYTES + step_count * STEP_BYTES + 1)
  -- The state of the current step: its number, its fields, its page, and the offset of its id's record in
  -- that page.
  local number, action, mark, digest, page = 0, 0, '', '', ''
  ---@type string|false, integer?
  local key, at = false, nil

  ---@param place integer
  ---@return number
  local function issued_at(place)
    return unpack_at('<I4', page, place + 11) * 1000000
  end

  -- Writes `records` as the current step's page. The page lasts as long as its newest record, and the tally
  -- counts it until then.
  ---@param records string
  local function write_page(records)
    local tally_key = keys[last_count + 1] .. 'day'
    local own_tally = load_tally(call('GET', tally_key), DAY)
    if #page > 0 then
      own_tally.add(issued_at(#page - ID_BYTES + 1), 0, -1)
    end
    page = records
    local newest = #page > 0 and issued_at(#page - ID_BYTES + 1) or now - DAY
    if now < newest + DAY then
      own_tally.add(newest, 0, 1)
      put(key, newest + DAY, page)
    else
      call('DEL', key)
    end
    own_tally.save(tally_key)
  end

  function begin_step()
    local step_at, applies = HEAD_BYTES + number * STEP_BYTES + 1, begin_receipt()
    key = string.byte(steps, flags_at + number) == 1
      and format('%sday%d:%d', keys[last_count + 1], pages, unpack_at('<I4', steps, step_at + PAGE_AT) % pages)
    number = number + 1
    if not key then
      return applies
    end
    action, mark = string.byte(steps, step_at) % BRIEF, unpack_at('c7', steps, step_at + 9)
    digest, page = unpack_at('c4', steps, step_at + DIGEST_AT), call('GET', key) or ''
    at = string.find(page, mark, 1, true)
    while at and (at % ID_BYTES ~= 1 or issued_at(at) + DAY <= now) do
      at = string.find(page, mark, at + 1, true)
    end
    return applies and not (at and action == ISSUE)
  end

  function finish_step(is_allowed, is_skipped)
    finish_receipt(is_allowed, is_skipped)
    local outcome = flags[flag_count]
    if not key or outcome == FOUND or outcome == DENIED then
      return
    elseif is_skipped and at and action <= ISSUE then
      answer[size + 1] = unpack_at('c4', page, at + 7) == digest and 1 or 0
      answer[size + 2], answer[size + 3], answer[size + 4] = 0, now - issued_at(at), 0
      size, flags[flag_count] = size + 4, FOUND
    elseif not is_skipped and action == ISSUE then
      local from = #page >= IDS_MAX * ID_BYTES and 1 + ID_BYTES or 1
      while from < #page and issued_at(from) + DAY <= now do
        from = from + ID_BYTES
      end
      write_page(string.sub(page, from) .. pack('<c7c4I4', mark, digest, floor(now / 1000000)))
    elseif not is_skipped and action == REVOKE and at then
      write_page(string.sub(page, 1, at - 1) .. string.sub(page, at + ID_BYTES))
    end
  end
end
