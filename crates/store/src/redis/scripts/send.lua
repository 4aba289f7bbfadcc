-- Appends a message for another daemon to a mailbox: a list that keeps its last 512 messages for five
-- seconds.
--
-- KEYS[1]  the mailbox
-- ARGV[1]  the message
-- Answer   K
local length = redis.call('RPUSH', KEYS[1], ARGV[1])
if length == 1 then
  redis.call('PEXPIRE', KEYS[1], '5000')
elseif length > 512 then
  redis.call('LTRIM', KEYS[1], '-512', '-1')
end
return 'K'
