-- The scores in the *membership*: the sorted set of the replicas (further daemons of the region) that may
-- write. The *member* is the region's main daemon, which admits them. Must match `wire/membership.rs`.
--
-- A positive score is the time of the replica's last heartbeat. A negative one is a request to the member:
--
-- APPLIES            the replica waits for admission
-- REQUESTS_RECOVERY  it has found that the server lacks calls or a term
-- SELF_ADMITTED      it writes without the member's admission
-- LEAVES             it has stopped, and left its calls for the member
local APPLIES, REQUESTS_RECOVERY, SELF_ADMITTED, LEAVES = -1, -2, -3, -4
