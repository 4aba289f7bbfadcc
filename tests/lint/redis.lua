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
---@type number, number, number, boolean
TIME, session, dataset_start, dataset_full = 0, 0, 0, false
---@type integer, integer, integer, integer, integer, integer
GATE_AT, LIVENESS_AT, PLAIN_BYTES, LEASED_BYTES, KEPT_BYTES, LOG_END_BYTES = 0, 0, 0, 0, 0, 0
---@type integer, integer, integer, integer, integer
NOTE_BYTES, MOVES_BYTES, SHAPE_BYTES, HISTORY_BYTES, HISTORY_STEP_BYTES = 0, 0, 0, 0, 0
---@type number, number, number, number, number
EXACT_MAX, SLIDING, KEEP_MARGIN, PUSHES, RESERVE_LOST = 0, 0, 0, 0, 0
---@type string, boolean
meta, is_replica = '', false
pack, unpack_at, format = struct.pack, struct.unpack, string.format
floor, min, max = math.floor, math.min, math.max
---@type fun(needs_no_edition?: boolean, fetched_meta?: string|false): string?
check_call = nil
---@type fun(key: string, keep_until: number, value: string)
put = nil
---@type fun(value: string, held: number, missing: number, moves: number, pool: number): string
with_overdraft = nil
---@type fun(level: number, rem: number, rate: number, time: number, cap: number): number, number
accrued = nil
---@alias Arithmetic fun(...: number): number
---@type Arithmetic, Arithmetic, Arithmetic, Arithmetic
extended, kept_until, time_to_fill, absent_full_at = nil, nil, nil, nil

-- numbers.lua and sequence.lua
---@type integer, string, any
SEQUENCE_AT, SEQUENCE_KEY_TTL_MS, numbers_key = 0, '', nil
---@type fun(numbers: string): string?
check_sequence = nil
---@type fun(numbers: string): string
with_sequence = nil
---@type fun(): string?
record_sequence = nil

-- meta.lua
---@type integer, integer, integer, integer
WRITTEN_AT, MARK_AT, SERVER_AT, CHECKPOINT_AT = 0, 0, 0, 0
---@type fun(meta: string, at: integer, bytes: string): string
with_bytes = nil
---@type fun(meta: string): number
written_at = nil
---@type fun(meta: string, ttl: number)
write_meta = nil
---@type fun(meta: string, checkpoint: string, gate: string, liveness: string): string
with_tail = nil

-- membership.lua
---@type integer, integer, integer, integer
APPLIES, REQUESTS_RECOVERY, SELF_ADMITTED, LEAVES = 0, 0, 0, 0

-- placement.lua
---@type fun(first: string, second?: string): string|false, boolean
find_meta = nil

-- take_load.lua
---@type number, integer
NEVER, PER_RULE = 0, 0
---@type string[], (string|false)[], integer[], string
keys, stored, requests, shapes = {}, {}, {}, ''
call, try = redis.call, redis.pcall
---@type integer, integer, integer, integer, integer
last_bucket, last_count, last_fetched, step_count, own_key_count = 0, 0, 0, 0, 0
---@type number[], string|false
floors, numbers = {}, false
---@type boolean, boolean
may_patch, has_many_shapes = false, false
---@type fun(key: string, old: string, offset: string, bytes: string): boolean
patch = nil
---@type table<integer, SlotLog>, table<string, function>?
logs, counted_limits = {}, nil

-- tally.lua
---@type fun(stored: string|false, lifetime?: number): Tally
load_tally = nil

-- receipt_pages.lua
---@type integer, number, table<string, boolean>
ISSUED, this_ms, is_written = 0, 0, {}
---@type fun(key: string, page: string, mark: string): Receipt?
find_in_page = nil
---@type fun(key: string, page: string, mark: string, content: string, issued_at: number)
add_record = nil
---@type fun(receipt: Receipt, issued_at: number|false)
write_receipt = nil

-- receipts.lua, usage.lua and take_slots.lua
---@type fun(): boolean
begin_step = nil
---@type fun(is_allowed: boolean, is_skipped: boolean)
finish_step = nil
---@type boolean|number|nil
has_own_keys = nil
---@type integer, integer
COUNT_BYTES, LOCAL_BYTES = 0, 0
---@type fun(at: integer, is_allowed: boolean, is_skipped: boolean): integer
count_usage = nil
---@type function, function
occupy_slots, commit_slots = nil, nil

-- May be changed: of core.lua, of take_load.lua, and of receipt_pages.lua
---@type number, number
now, late = 0, 0
---@type table<string, function>, function, table<string, function>, function
slots, define_slots, tables, define_tables = {}, nil, {}, nil
---@type number[], integer, integer[], integer
answer, size, flags, flag_count = {}, 0, {}, 0
---@type number[], (number|false)[], number[], table<integer, number>
levels, found, patch_from, rems = {}, {}, {}, {}
---@type table<integer, Bucket>, table<integer, number>?
table_of, dropped = {}, nil
---@type number, number, number, number, number, number, number
shape_rate, shape_cap, overdraft, moves, shape_level, shape_at, pool = 0, 0, 0, 0, 0, 0, 0
---@type Tally
tally = nil
