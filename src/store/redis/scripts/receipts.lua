-- Receipts, which make a request's charges happen once. Must match `store::receipt`. Follows
-- receipt_pages.lua.
--
-- KEYS     at their end: the tally; that of 0.3.0; each step's page; each step's own key.
--          A page's key is the tally's, followed by 'PAGES:NUMBER'.
-- ARGV[7]  '<dd': the lifetime and the number of pages. For each step
--          '<HBd': the request's number (from 1), the action, plus BRIEF for a brief receipt, and the most
--          room; the mark and content of its record; the other 12 bytes of the digest; '<I4', whose
--          remainder is the number of its page
-- Answer   to a step: its outcome. For FOUND also whether the digest is the same, whether the receipt is
--          settled, its age, and the time of its windows.
local READ, ISSUE, SETTLE, REVOKE, RETIRE, BRIEF = 0, 1, 2, 3, 4, 8
local REPEATED, SETTLED = 2, 3
local DENIED, APPLIED, NO_ROOM, ABSENT, FOUND = 0, 1, 2, 3, 4
local DIGEST_AT, PAGE_AT = 25, 41
local OWN_KEY_ROOM, RETIRED_LIFETIME, BRIEF_LIFETIME = 7, 12000000, 60000000

local page_count = unpack_at('<d', ARGV[7], 9)

-- The most room that receipts of 0.3.0 take. Its tally is '<ddd': when a period of one lifetime began, and
-- the receipts of that period and of the one before.
local tally_of_0_3, room_of_0_3 = values[KEYS[tally_key + 1]], 0
if tally_of_0_3 then
  local began, issued, before = unpack_at('<ddd', tally_of_0_3)
  local periods = (now - began) / tally.lifetime
  room_of_0_3 = OWN_KEY_ROOM * (periods < 1 and issued + before or periods < 2 and issued or 0)
end

-- Where else receipts may be: see Tally.
local other_layouts = room_of_0_3 > 0 and not tally.layouts[0] and { 0 } or {}
for layout in pairs(tally.layouts) do
  if layout ~= page_count then
    other_layouts[#other_layouts + 1] = layout
  end
end

-- The current step: the number of its page's key, its place in ARGV[7], and its fields.
local page_key, step_at = tally_key + 1, HEAD_BYTES + 1 - STEP_BYTES
local step_action, is_brief, most_room, step_mark, step_content = 0, false, 0, '', ''
---@type Receipt?
local step_receipt

local function next_step()
  local steps = ARGV[7]
  page_key, step_at, step_request = page_key + 1, step_at + STEP_BYTES, 0
  if step_at < #steps then
    step_request, step_action, most_room, step_mark, step_content = unpack_at('<HBdc7c11', steps, step_at)
    step_action, is_brief = step_action % BRIEF, step_action >= BRIEF
  end
end

-- The time of issue that leaves a receipt at most this `lifetime`.
---@param issued_at number
---@param lifetime number
---@return number
local function backdated(issued_at, lifetime)
  local time = now + lifetime - tally.lifetime
  return time < issued_at and time - time % 1000 or issued_at
end

-- Looks where the step's receipt would be from before an upgrade, or under another `receipts.memory_mib`.
---@param pages number
---@return Receipt?
local function find_in_layout(pages)
  local key = KEYS[page_key + step_count]
  if pages > 0 then
    local number = unpack_at('<I4', ARGV[7], step_at + PAGE_AT) % pages
    key = string.format('%s%d:%d', KEYS[tally_key], pages, number)
  end
  if values[key] == nil then
    -- Some servers refuse a key that the call has not named.
    local value = redis.pcall('GET', key)
    values[key] = type(value) == 'string' and value
  end
  if pages > 0 then
    return find_in_page(key, step_mark)
  end
  return find_in_key(key)
end

-- Finds the step's receipt, and returns whether the step applies.
---@return boolean
local function begin_step()
  local receipt, layouts = find_in_page(KEYS[page_key], step_mark), other_layouts
  for i = 1, #layouts do
    receipt = receipt or find_in_layout(layouts[i])
  end
  step_receipt = receipt
  if not receipt then
    return step_action == ISSUE
  elseif step_action == REVOKE then
    return receipt.stage == ISSUED
  end
  return (step_action == SETTLE or step_action == RETIRE) and receipt.stage ~= SETTLED
end

local function issue_receipt()
  local issued_at = is_brief and backdated(this_ms, BRIEF_LIFETIME) or this_ms
  tally.layouts[page_count] = this_ms
  add_record(KEYS[page_key], step_mark, step_content, issued_at)
end

-- Settles, revokes or retires a receipt.
---@param receipt Receipt
local function close_receipt(receipt)
  local issued_at = receipt.issued_at
  receipt.stage, receipt.digest = SETTLED, unpack_at('c16', ARGV[7], step_at + DIGEST_AT)
  if step_action == SETTLE then
    return write_receipt(receipt, issued_at)
  end
  add_to_tally(tally, issued_at, receipt.at and -1 or -OWN_KEY_ROOM, 0)
  write_receipt(receipt, step_action == RETIRE and backdated(issued_at, RETIRED_LIFETIME))
end

-- Answers a step that does not apply to its receipt.
---@param receipt Receipt
local function refuse_step(receipt)
  local digest = unpack_at('c' .. #receipt.digest, ARGV[7], step_at + DIGEST_AT)
  answer[size + 1] = FOUND
  answer[size + 2] = receipt.digest == digest and 1 or 0
  answer[size + 3] = receipt.stage == SETTLED and 1 or 0
  answer[size + 4] = now - receipt.issued_at
  answer[size + 5] = receipt.windows_at
  size = size + 5
  if step_action == ISSUE and receipt.stage == ISSUED then
    receipt.stage = REPEATED
    write_receipt(receipt, receipt.issued_at)
  end
end

-- Applies and answers the step, once its request is decided.
---@param is_allowed boolean
---@param is_skipped boolean
local function finish_step(is_allowed, is_skipped)
  local outcome, is_full = APPLIED, tally.room + room_of_0_3 >= most_room
  if is_skipped and step_receipt then
    refuse_step(step_receipt)
    return next_step()
  elseif is_skipped then
    outcome = step_action == READ and is_full and NO_ROOM or ABSENT
  elseif not is_allowed then
    outcome = DENIED
  elseif step_receipt then
    close_receipt(step_receipt)
  elseif is_full then
    outcome = NO_ROOM
  else
    issue_receipt()
  end
  size = size + 1
  answer[size] = outcome
  next_step()
end

next_step()
receipts = { begin = begin_step, finish = finish_step, save = save_pages }
