-- HAProxy's actions for Quorate's /v1/forward-auth, which haproxy.cfg uses.

-- HAProxy's client takes 101 header lines, and adds some itself.
local LINES_MAX = 90
-- These describe the client's connection or body, or would contradict what is set below.
local DROPPED = {
  "host", "connection", "upgrade", "te", "expect", "content-length", "transfer-encoding",
  "x-original-method", "x-original-uri",
}

---@alias Headers table<string, table<integer, string>>

---@param txn table
---@return Headers headers The request's own, and those that describe it.
---@return integer lines
local function describe(txn)
  local headers, lines = txn.http:req_get_headers(), 0
  for _, name in ipairs(DROPPED) do headers[name] = nil end
  headers["x-forwarded-method"] = { txn.sf:method() }
  headers["x-forwarded-host"] = { txn.sf:req_fhdr("host") }
  headers["x-forwarded-uri"] = { txn.sf:url() }
  -- HAProxy's client would reorder these lines, of which the last counts. They are numbered from 0.
  local hops = headers["x-forwarded-for"]
  headers["x-forwarded-for"] = hops and { table.concat(hops, ", ", 0) }
  for _, values in pairs(headers) do
    for _ in pairs(values) do lines = lines + 1 end
  end
  return headers, lines
end

---@param txn table
---@param url string
---@param timeout_ms string
local function ask(txn, url, timeout_ms)
  local headers, lines = describe(txn)
  if lines > LINES_MAX then return txn:done({ status = 431 }) end
  local answer = core.httpclient():get({ url = url, headers = headers, timeout = tonumber(timeout_ms) })
  local told = {}
  for name, values in pairs(answer.headers or {}) do
    if name:find("ratelimit") or name == "retry-after" or name == "content-type" then
      told[name] = { values[0] }
    end
  end
  if answer.status == 200 then
    txn:set_priv(told)
    txn:set_var("txn.quorate_allowed", true)
  elseif answer.status and answer.status >= 400 then
    local reason = told["x-ratelimit-reason"]
    if reason then txn:set_var("txn.quorate_reason", reason[1]) end
    txn:done({ status = answer.status, headers = told, body = answer.body })
  end
end

---@param txn table
local function add_headers(txn)
  for name, values in pairs(txn:get_priv() or {}) do txn.http:res_set_header(name, values[1]) end
end

core.register_action("quorate", { "http-req" }, ask, 2)
core.register_action("quorate-headers", { "http-res" }, add_headers)
