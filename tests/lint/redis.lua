---@meta
-- What Redis gives a script, and what the files before it define. `check` declares the same to luacheck.

---@type string[]
KEYS = {}
---@type string[]
ARGV = {}
---@type table<"call"|"pcall", fun(command: string, ...: string): any>
redis = nil
---@class Struct
---@field pack fun(format: string, ...: number|string): string
---@field unpack fun(format: string, data: string, at?: number): ...

---@type Struct
struct = nil

-- clock.lua and core.lua
---@type number, number, integer, integer, integer
TIME, now, GATE_AT, LIVENESS_AT, KEEP_MARGIN = 0, 0, 0, 0, 0
---@type number, number, number, boolean
EXACT_MAX, late, dataset_start, dataset_full = 0, 0, 0, false
---@type string
meta = ''
pack, unpack_at = struct.pack, struct.unpack
min, max = math.min, math.max
---@type fun(needs_no_edition?: boolean): string?
enter = nil
---@type fun(key: string, keep_until: number, value: string)
put = nil
---@type integer
LOG_END_BYTES = 0
---@type fun(i: integer, value: string|false): table
read = nil
---@type fun(bucket: table): number
current_rate = nil
---@type fun(buckets: table[])
save = nil

-- take.lua
---@type (string|false)[]
stored = {}
---@type function, function, function
settle_plain, settle_absent, encode_plain = nil, nil, nil

-- charges.lua
---@type string, table[], integer[], number[], number[]
requests, buckets, charged, costs, debt_maxes = '', {}, {}, {}, {}

-- meta.lua
---@type fun(meta: string): number
written_at = nil
---@type fun(meta: string, ttl: number): string
write_meta = nil
---@type fun(meta: string, checkpoint: string, gate: string, liveness: string): string
with_tail = nil

-- tally.lua
---@type fun(stored: string|false, lifetime?: number): Tally
load_tally = nil
---@type fun(tally: Tally, time: number, room: number, keys: number)
add_to_tally = nil
---@type fun(key: string, tally: Tally)
save_tally = nil

-- receipt_pages.lua
---@type integer, integer, integer, integer, integer, number
HEAD_BYTES, STEP_BYTES, ISSUED, step_count, tally_key, this_ms = 0, 0, 0, 0, 0, 0
---@type fun(key: string, mark: string): Receipt?
find_in_page = nil
---@type fun(key: string): Receipt?
find_in_key = nil
---@type fun(key: string, mark: string, content: string, issued_at: number)
add_record = nil
---@type fun(receipt: Receipt, issued_at: number|false)
write_receipt = nil
---@type fun()
save_pages = nil

-- May be changed: of core.lua, of receipt_pages.lua, and of charges.lua
---@type table<string, string|false>, Tally
values, tally = nil, nil
---@type table<string, number>?
dropped = nil
---@type number[], integer, integer, integer, integer
answer, size, step_request, usage_request, last_key = {}, 0, 0, 0, 0
---@type table<string, function>, table<string, function>
receipts, usage = {}, {}
---@type table<string, function>, function, number[]
slots, define_slots, levels = {}, nil, {}
