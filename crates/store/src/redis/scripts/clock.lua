-- Sets TIME, in microseconds since the Unix epoch. Precedes every script; tests substitute their own clock.
local reading = redis.call('TIME')
local TIME = tonumber(reading[1]) * 1000000 + tonumber(reading[2])
