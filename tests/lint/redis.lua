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
---@type number, number, integer, integer
TIME, now, GATE_AT, LIVENESS_AT = 0, 0, 0, 0
---@type string
meta = ''
pack, unpack_at = struct.pack, struct.unpack
min, max = math.min, math.max
---@type fun(needs_no_edition?: boolean): string?
enter = nil
---@type fun(key: string, keep_until: number, value: string)
put = nil

-- debt.lua
---@type table<string, number>?
dropped = nil

-- meta.lua
---@type fun(meta: string): number
written_at = nil
---@type fun(meta: string, ttl: number): string
write_meta = nil
---@type fun(meta: string, checkpoint: string, gate: string, liveness: string): string
with_tail = nil
