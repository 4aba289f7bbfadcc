-- A token bucket's reserve, leases and kept parts: "Why the bound holds" in docs/design/protocol.md.
--
-- One region suffers every fault. The others are a rival who may spend any token of the pool at any time.
-- The limit consists of units, each with a burst of BURST that refills one token a tick. Deadlines count down
-- in steps of their own, so a liveness may be much longer or much shorter than a refill.

const
  POOL: 1;          -- units
  RESERVE: 1;       -- units
  BURST: 1;
  LIVE_FOR: 1;      -- steps
  KEPT_FOR: 1;      -- steps after the liveness
  INCARNATIONS: 2;  -- the most that a history has
  IN_FLIGHT: 2;     -- lease requests; a further one loses the oldest
  LOSES_DATA: true;

  LIMIT: (POOL + RESERVE) * BURST;

type
  Mistake: enum {
    NONE,
    -- A lease ends at the region first.
    DEADLINE_FROM_REPLY, RENEWAL_REVIVES_LEASE,
    -- It shrinks at the region first, and grows at the pool first.
    SHRINKS_IN_POOL_FIRST, NO_FENCE, LEASE_NOT_COUNTED,
    -- Tokens are never copied.
    GRANTED_AND_KEPT, RETURNED_AND_KEPT, GRANTED_WITHOUT_BURST, READ_AND_TAKEN_BACK, UNSPENT_PRESUMED,
    RETURN_OUTLIVES_INCARNATION, HELD_OUTLIVES_INCARNATION,
    -- Repeats change nothing.
    NO_SEQUENCE_NUMBER, NO_EPOCH, NO_SESSION, INSTALLED_TWICE,
    -- Kept parts.
    KEPT_ENDS_IN_POOL_FIRST, RENEWAL_REVIVES_RUN, KEPT_SHRINKS_IN_POOL_FIRST, KEPT_GROWS_IN_STORE_FIRST,
    UNREAD_STAY_WITH_KEPT,
    -- Data loss.
    NO_ORPHAN, NO_KEPT_ORPHAN, FULL_AFTER_LOSS, RESERVE_BEFORE_START
  };
  Units: 0..POOL;
  Tokens: 0..9 * LIMIT;           -- only a mistake needs more than LIMIT
  Incarnation: 0..INCARNATIONS;   -- 0 is none
  Steps: 0..LIVE_FOR + KEPT_FOR;  -- until a kept part ends; the liveness ends KEPT_FOR earlier
  Age: 0..IN_FLIGHT - 1;          -- 0 is the newest
  Number: -99..99;

  Lease: record units, kept: Units; incarnation: Incarnation; end;
  Deadline: record incarnation, run: Incarnation; left: Steps; end;  -- a run is named by its first incarnation
  Store: record hasReserve: boolean; lease: Lease; level: Tokens; meta: Deadline; end;
  -- `held` is the stored lease after the prepare step, with the cap on its kept part and the named incarnation.
  Request: record isSent, isOfOldEpoch: boolean; held: Lease; returned: Tokens; end;

var
  -- The region.
  store, replaced: Store;  -- a replaced primary serves until the new dataset starts
  isAnswered: boolean;     -- the record answers the newest lease request
  -- On their way. A message that its receiver would ignore from now on is dropped.
  renewal: Deadline;
  requests: array [Age] of Request;
  install: record lease: Lease; tokens: Tokens; isOfOldSession: boolean; end;
  -- The pool.
  life: Deadline;          -- the region's liveness
  counted: Lease;          -- the lease record
  unread: Tokens;          -- granted in that record, and not read by the region
  orphan: record lease: Lease; left: Steps; end;
  level: Tokens;           -- the free tokens
  refunded: Tokens;        -- on their way to the rival's leases, without burst
  -- One exact bucket, which is charged with all that anybody admits.
  exact: -1..LIMIT;

const PLANTED: NONE;  -- `run` plants each mistake in turn
function planted(mistake: Mistake): boolean; begin return mistake = PLANTED; end;
function min(a, b: Number): Number; begin return a < b ? a : b; end;
function less(a, b: Number): Number; begin return a > b ? a - b : 0; end;

function isLive(left: Steps): boolean; begin return left > KEPT_FOR; end;
-- What is left of a lease with such a deadline.
function lasting(lease: Lease; left: Steps): Units;
begin return isLive(left) ? lease.units : (left > 0 ? lease.kept : 0); end;
function usable(s: Store): Number;
begin return (s.hasReserve ? RESERVE : 0) + lasting(s.lease, s.meta.left); end;
function isRecordLive(): boolean; begin return isLive(life.left) & counted.incarnation = life.incarnation; end;
function free(): Number; begin return POOL - counted.units - orphan.lease.units; end;

procedure clip(var s: Store); begin s.level := min(s.level, usable(s) * BURST); end;
procedure refill(var s: Store); begin s.level := min(s.level + usable(s), usable(s) * BURST); end;
procedure addToPool(tokens: Number); begin level := min(level + tokens, free() * BURST); end;
procedure shrink(var lease: Lease; units: Units);
begin
  lease.units := min(lease.units, units);
  lease.kept := min(lease.kept, units);
  if lease.units = 0 then clear lease; end;
end;
-- For a lease that nothing renews.
procedure endLease(var lease: Lease; var left: Steps);
begin shrink(lease, lasting(lease, left)); if lease.units = 0 then left := 0; end; end;

startstate begin
  clear store; clear replaced; clear renewal; clear requests; clear install; clear life; clear counted; clear orphan;
  store.hasReserve := true; store.level := RESERVE * BURST; isAnswered := false;
  unread := 0; refunded := 0; level := POOL * BURST; exact := LIMIT;
end;

------------------------------------------------------------------------------------------------ Callers and time

rule "the region admits" store.level > 0 ==> begin
  store.level := store.level - 1; exact := exact - 1;
  cover "a kept part is spent" !isLive(life.left) & store.level >= RESERVE * BURST;
end;
rule "the replaced primary admits" replaced.level > 0 ==>
begin replaced.level := replaced.level - 1; exact := exact - 1; end;
rule "the rival admits" level + refunded > 0 ==> begin
  if level > 0 then level := level - 1; else refunded := refunded - 1; end;
  exact := exact - 1;
end;

rule "a tick refills the buckets" begin
  refill(store); refill(replaced); addToPool(free());
  if planted(LEASE_NOT_COUNTED) then level := min(level + counted.units, POOL * BURST); end;
  exact := min(exact + POOL + RESERVE, LIMIT);
end;

ruleset raftClockStalls: boolean do rule "deadlines come a step closer" var ended: Units; begin
  store.meta.left := less(store.meta.left, 1); clip(store);
  replaced.meta.left := less(replaced.meta.left, 1); endLease(replaced.lease, replaced.meta.left); clip(replaced);
  renewal.left := less(renewal.left, 1);
  if renewal.left = 0 then clear renewal; end;

  if !raftClockStalls then
    life.left := less(life.left, 1);
    if planted(KEPT_ENDS_IN_POOL_FIRST) & !isLive(life.left) then counted.kept := 0; end;
    ended := counted.units - lasting(counted, life.left);
    shrink(counted, counted.units - ended);
    -- Unread tokens go with the burst that they came in.
    if !planted(UNREAD_STAY_WITH_KEPT) | counted.units = 0 then unread := less(unread, ended * BURST); end;
    if planted(UNSPENT_PRESUMED) then addToPool(ended * BURST); end;
    if !isLive(life.left) then isAnswered := false; end;
    if life.left = 0 then life.run := 0; end;
    orphan.left := less(orphan.left, 1); endLease(orphan.lease, orphan.left);
  end;
end; end;

-------------------------------------------------------------------------------------------------------- Liveness

rule "propose a renewal" begin clear renewal; renewal.left := LIVE_FOR + KEPT_FOR; end;

-- It is the one that was proposed last, or a late copy of any other.
rule "apply a renewal" isLive(life.left) | life.incarnation < INCARNATIONS ==> begin
  if !isLive(life.left) then life.incarnation := life.incarnation + 1; end;
  if life.run = 0 then life.run := life.incarnation; end;
  life.left := LIVE_FOR + KEPT_FOR;
  if renewal.left > 0 then renewal.incarnation := life.incarnation; renewal.run := life.run; end;
end;

rule "write the deadline" renewal.incarnation > 0 ==> begin
  if store.lease.incarnation != renewal.incarnation & !planted(RENEWAL_REVIVES_LEASE) then
    shrink(store.lease, store.lease.incarnation >= renewal.run | planted(RENEWAL_REVIVES_RUN) ? store.lease.kept : 0);
  end;
  cover "a lease resumes" !isLive(store.meta.left) & isLive(renewal.left) & store.lease.units > store.lease.kept;
  store.meta := renewal;
  if planted(DEADLINE_FROM_REPLY) then store.meta.left := LIVE_FOR + KEPT_FOR; end;
  clip(store); clear renewal;
end;

-------------------------------------------------------------------------------------------------- Lease requests

-- The planner keeps any part of the lease, caps the kept part anywhere, and returns what the released burst can hold.
-- The request names the record's incarnation as the local pool has it, which may lag as far as the stored lease.
ruleset units: Units; cap: Units; returned: 0..POOL * BURST; named: Incarnation do rule "prepare and propose"
  cap <= units & returned <= store.level
  & (named = store.lease.incarnation | store.lease.incarnation < named & named <= counted.incarnation)
  & units * BURST + returned <= lasting(store.lease, store.meta.left) * BURST
==> begin
  for age := IN_FLIGHT - 1 to 0 by -1 do if age > 0 then requests[age] := requests[age - 1]; end; end;
  alias request: requests[0] do
    clear request; request.isSent := true; request.returned := returned;
    request.held.units := units; request.held.kept := cap;
    if units + returned > 0 then request.held.incarnation := named; end;
  end;
  if !planted(RETURNED_AND_KEPT) then store.level := store.level - returned; end;
  if !planted(KEPT_SHRINKS_IN_POOL_FIRST) then store.lease.kept := min(store.lease.kept, cap); end;
  if !planted(SHRINKS_IN_POOL_FIRST) then shrink(store.lease, units); end;
  clip(store); isAnswered := false;
  if !planted(NO_FENCE) & !install.isOfOldSession then clear install; end;  -- the fence
end; end;

ruleset age: Age do rule "apply a lease request" requests[age].isSent & isLive(life.left) ==>
  var request: Request; isOfRecord: boolean; released, tokens, rest: Number;
begin
  request := requests[age];
  -- In another incarnation, the record may count other burst than the request speaks of.
  isOfRecord := request.held.incarnation = counted.incarnation;
  cover "a return is too late" !isOfRecord & request.returned > 0 & counted.units > request.held.units;
  cover "a kept part returns tokens" isOfRecord & request.returned > 0 & counted.incarnation < life.incarnation;
  released := less(counted.units, request.held.units) * BURST;
  shrink(counted, request.held.units);
  counted.kept := min(counted.kept, request.held.kept);
  counted.incarnation := life.incarnation;

  tokens := unread + (isOfRecord | planted(RETURN_OUTLIVES_INCARNATION) ? request.returned : 0);
  addToPool(min(tokens, released));
  -- Unread tokens within the burst that the region still holds can only be a refund, so they are passed on as one.
  if isOfRecord | planted(HELD_OUTLIVES_INCARNATION) then
    rest := min(less(tokens, released), min(unread, counted.units * BURST));
    refunded := min(refunded + less(level + rest, free() * BURST), LIMIT);
    addToPool(rest);
  end;
  unread := 0;

  isAnswered := age = 0 & !request.isOfOldEpoch;
  -- The sequence number rules out a repeat of this request, and all older ones.
  for older: Age do
    if older >= age & !requests[older].isOfOldEpoch & !planted(NO_SEQUENCE_NUMBER) then clear requests[older]; end;
  end;
end; end;

-- With the answer, or later for a claim.
ruleset tokens: 0..BURST do rule "grant a unit" isRecordLive() & free() > 0 & tokens <= level ==> begin
  if !planted(GRANTED_WITHOUT_BURST) | tokens = 0 then counted.units := counted.units + 1; end;
  unread := unread + tokens;
  addToPool(planted(GRANTED_AND_KEPT) ? 0 : -tokens);
end; end;

rule "raise the kept part" isRecordLive() & counted.kept < counted.units ==>
begin counted.kept := counted.kept + 1; end;

rule "read the record" isAnswered & counted.units > 0 ==> begin
  install.lease := counted; install.tokens := install.tokens + unread;
  if !planted(READ_AND_TAKEN_BACK) then unread := 0; else isAnswered := false; end;
end;

rule "install"
  install.lease.units > 0 & install.lease.incarnation = store.meta.incarnation & isLive(store.meta.left)
==> begin
  store.lease := install.lease;
  if planted(KEPT_GROWS_IN_STORE_FIRST) then store.lease.kept := store.lease.units; end;
  store.level := min(store.level + install.tokens, usable(store) * BURST);
  if !planted(INSTALLED_TWICE) then clear install; end;
end;

-------------------------------------------------------------------------------------------- Epochs and data loss

-- A new session sends nothing before it has joined, so both are one step here.
procedure join();
begin
  isAnswered := false; unread := 0; clear renewal;
  if planted(NO_SESSION) & install.lease.units > 0 then install.isOfOldSession := true; else clear install; end;
  for age: Age do
    if planted(NO_EPOCH) then requests[age].isOfOldEpoch := requests[age].isSent; else clear requests[age]; end;
  end;
end;

rule "the daemon restarts" begin join(); end;

rule "the store loses its data" LOSES_DATA & store.hasReserve & orphan.left = 0 ==> begin
  replaced := store; replaced.lease.incarnation := 0; replaced.meta.incarnation := 0; replaced.meta.run := 0;
  endLease(replaced.lease, replaced.meta.left);
  if !planted(NO_ORPHAN) then
    orphan.lease := counted; orphan.lease.incarnation := 0; orphan.left := life.left;
    if planted(NO_KEPT_ORPHAN) then orphan.lease.kept := 0; end;
    endLease(orphan.lease, orphan.left);
  end;
  clear store; clear counted; life.left := 0; life.run := 0;
  store.hasReserve := planted(RESERVE_BEFORE_START);
  join();
end;

rule "the new dataset starts" !store.hasReserve ==> begin
  clear replaced; orphan.lease.kept := 0; endLease(orphan.lease, orphan.left); store.hasReserve := true;
  if planted(FULL_AFTER_LOSS) then store.level := store.level + RESERVE * BURST; end;
end;

------------------------------------------------------------------------------------------------------ Properties

invariant "never too much: at most C + r * T in any T" exact >= 0;
cover "the bound is reached with a lease" exact = 0 & store.lease.units > 0;
cover "an orphan can be spent" LOSES_DATA -> orphan.lease.units > 0 & replaced.level > RESERVE * BURST;
