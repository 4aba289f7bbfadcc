-- A sliding limit's slots, logs and forecasts: "Slots" in docs/design/protocol.md.
--
-- One region suffers every fault. The others are a rival who may occupy any free slot, and whose log the pool knows
-- exactly. leases.m shows that a lease ends at the region first, so here it ends at both in one step, at any time.

const
  POOL: 1;       -- slots
  RESERVE: 1;    -- slots
  WINDOW: 2;     -- ticks
  IN_FLIGHT: 1;  -- lease requests; a further one loses the oldest
  LOSES_DATA: true;

  LIMIT: POOL + RESERVE;
  UNKNOWN: WINDOW + 1;  -- a countdown that has not begun

type
  Mistake: enum {
    NONE,
    -- A slot is occupied for a whole window.
    LOG_FREES_EARLY, NO_FORECAST, FORECAST_TOO_EARLY,
    -- An admission fits the reserve and a lease that is within the record.
    NO_FENCE, NO_SEQUENCE_NUMBER, GRANTS_OCCUPIED_SLOTS,
    -- What ends unreturned counts for one more window, and no longer.
    SLOTS_END_WITH_LEASE, SLOTS_END_WITH_RUN, CONTINUED_WITHOUT_LEASE, FORECAST_STANDS_STILL,
    -- Data loss.
    NO_ORPHAN, RESERVE_FREE_AFTER_LOSS, LOST_RESERVE_SUBTRACTED
  };
  Slots: 0..POOL;
  Number: -99..99;
  Countdown: 0..UNKNOWN;
  Age: 0..IN_FLIGHT - 1;                    -- 0 is the newest
  Log: array [1..WINDOW] of 0..LIMIT + 1;   -- the slots that free in so many ticks

  Lease: record slots, kept: Slots; end;
  Store: record lease: Lease; log: Log; reserveIn: Countdown; end;  -- the reserve counts as occupied until then
  -- `hasReserve` matters only beside a forecast. It is false without one, which saves states.
  Request: record isSent, hasReserve: boolean; held: Lease; forecast: Log; end;
  LeaseRecord: record lease: Lease; hasReserve: boolean; forecast: Log; endsIn, keptEndsIn: Countdown; end;

var
  -- The region.
  store, replaced: Store;  -- a replaced primary serves until the new dataset starts
  isAnswered: boolean;     -- the record answers the newest lease request
  -- On their way. A message that its receiver would ignore from now on is dropped.
  requests: array [Age] of Request;
  install: Lease;
  -- The pool.
  current, orphan: LeaseRecord;
  rival: Log;
  -- One exact log of all that anybody admits.
  exact: Log;

const PLANTED: NONE;  -- `run` plants each mistake in turn
function planted(mistake: Mistake): boolean; begin return mistake = PLANTED; end;
function min(a, b: Number): Number; begin return a < b ? a : b; end;

function occupied(log: Log): Number; var sum: Number;
begin sum := 0; for at: 1..WINDOW do sum := sum + log[at]; end; return sum; end;
procedure occupy(var log: Log; ticks: 1..WINDOW);
begin log[ticks] := log[ticks] + 1; exact[WINDOW] := exact[WINDOW] + 1; end;
procedure advance(var log: Log);
begin for at := 1 to WINDOW - 1 do log[at] := log[at + 1]; end; log[WINDOW] := 0; end;
procedure countDown(var ticks: Countdown); begin if ticks > 0 & ticks != UNKNOWN then ticks := ticks - 1; end; end;

function fits(s: Store): boolean; begin return occupied(s.log) < (s.reserveIn = 0 ? RESERVE : 0) + s.lease.slots; end;

-- The larger of the lease, and of the forecast less the reserve.
function counted(r: LeaseRecord): Number; var above: Number;
begin
  above := occupied(r.forecast) - (r.hasReserve | planted(LOST_RESERVE_SUBTRACTED) ? RESERVE : 0);
  return above > r.lease.slots ? above : r.lease.slots;
end;
function free(): Number; begin return POOL - counted(current) - counted(orphan) - occupied(rival); end;

procedure settle(var r: LeaseRecord);
begin
  if r.keptEndsIn = 0 then r.lease.kept := 0; end;
  if r.endsIn = 0 then r.lease.slots := r.lease.kept; end;
  if occupied(r.forecast) = 0 then r.hasReserve := false; end;
end;
procedure advanceRecord(var r: LeaseRecord);
begin
  if !planted(FORECAST_STANDS_STILL) then advance(r.forecast); end;
  countDown(r.endsIn); countDown(r.keptEndsIn); settle(r);
end;

-- What ends unreturned may be fully occupied, so the pool counts it for one more window.
procedure endLease(var s: Store; var r: LeaseRecord);
begin s.lease.slots := s.lease.kept; r.endsIn := planted(SLOTS_END_WITH_LEASE) ? 0 : WINDOW; settle(r); end;
procedure endRun(var s: Store; var r: LeaseRecord);
begin clear s.lease; r.keptEndsIn := min(r.keptEndsIn, planted(SLOTS_END_WITH_RUN) ? 0 : WINDOW); settle(r); end;

startstate begin
  clear store; clear replaced; clear requests; clear install; clear current; clear orphan; clear rival; clear exact;
  replaced.reserveIn := UNKNOWN; isAnswered := false;
end;

------------------------------------------------------------------------------------------------ Callers and time

rule "the region admits" fits(store) ==> begin
  cover "a kept part is used" current.endsIn = 0 & occupied(store.log) >= RESERVE;
  occupy(store.log, planted(LOG_FREES_EARLY) ? WINDOW - 1 : WINDOW);
end;
rule "the replaced primary admits" fits(replaced) ==> begin occupy(replaced.log, WINDOW); end;
rule "the rival admits" free() > 0 ==> begin occupy(rival, WINDOW); end;

-- A forecast on its way does not advance: it counts from its stamp.
rule "a tick passes" begin
  advance(exact); advance(rival); advance(store.log); advance(replaced.log);
  countDown(store.reserveIn); countDown(replaced.reserveIn);
  advanceRecord(current); advanceRecord(orphan);
end;

rule "the incarnation ends" current.endsIn = UNKNOWN ==> begin
  endLease(store, current); clear install; isAnswered := false;
end;
rule "the run ends" current.endsIn != UNKNOWN & current.keptEndsIn = UNKNOWN ==> begin endRun(store, current); end;

-------------------------------------------------------------------------------------------------- Lease requests

-- The planner gives up any slots, even occupied ones, and caps the kept part anywhere.
ruleset slots: Slots; cap: Slots do rule "prepare and propose" slots <= store.lease.slots & cap <= slots ==> begin
  store.lease.slots := slots; store.lease.kept := min(store.lease.kept, cap); isAnswered := false;
  if !planted(NO_FENCE) then clear install; end;
  for age := IN_FLIGHT - 1 to 0 by -1 do if age > 0 then requests[age] := requests[age - 1]; end; end;
  alias request: requests[0] do
    request.isSent := true; request.held.slots := slots; request.held.kept := cap;
    request.forecast := store.log; request.hasReserve := store.reserveIn = 0 & occupied(store.log) > 0;
    if planted(NO_FORECAST) then clear request.forecast; end;
    if planted(FORECAST_TOO_EARLY) then advance(request.forecast); end;
  end;
end; end;

-- If the incarnation has ended, the region has renewed since, and the request continues the record.
ruleset age: Age do alias request: requests[age] do rule "apply a lease request" request.isSent ==> begin
  cover "an ended lease is continued" current.endsIn != UNKNOWN & min(current.lease.slots, request.held.slots) > 0;
  if planted(CONTINUED_WITHOUT_LEASE) & current.endsIn != UNKNOWN then current.lease.slots := current.lease.kept; end;
  current.lease.slots := min(current.lease.slots, request.held.slots);
  current.lease.kept := min(current.lease.kept, request.held.kept);
  current.forecast := request.forecast; current.hasReserve := request.hasReserve;
  current.endsIn := UNKNOWN; current.keptEndsIn := UNKNOWN; isAnswered := age = 0;
  for older: Age do if older >= age & !planted(NO_SEQUENCE_NUMBER) then clear requests[older]; end; end;
end; end; end;

-- Slots that the region has occupied are its own to lease again.
rule "grant a slot" current.endsIn = UNKNOWN & current.lease.slots < POOL
  & (free() + counted(current) > current.lease.slots | planted(GRANTS_OCCUPIED_SLOTS))
==> begin current.lease.slots := current.lease.slots + 1; end;

rule "raise the kept part" current.endsIn = UNKNOWN & current.lease.kept < current.lease.slots ==>
begin current.lease.kept := current.lease.kept + 1; end;

rule "read the record" isAnswered & current.lease.slots > 0 ==> begin install := current.lease; end;
rule "install" install.slots > 0 ==> begin store.lease := install; clear install; end;

------------------------------------------------------------------------------------------------------- Data loss

rule "the store loses its data" LOSES_DATA & store.reserveIn != UNKNOWN & counted(orphan) = 0 ==> begin
  replaced := store; clear store; store.reserveIn := UNKNOWN;
  if counted(current) > 0 & !planted(NO_ORPHAN) then orphan := current; else clear orphan; end;
  clear current; clear requests; clear install; isAnswered := false;
end;

rule "the orphan's deadline passes" orphan.endsIn = UNKNOWN ==> begin endLease(replaced, orphan); end;

rule "the new dataset starts" store.reserveIn = UNKNOWN ==> begin
  endRun(replaced, orphan); clear replaced; replaced.reserveIn := UNKNOWN;
  store.reserveIn := planted(RESERVE_FREE_AFTER_LOSS) ? 0 : WINDOW;
end;

------------------------------------------------------------------------------------------------------ Properties

invariant "never too much: at most N in any W" occupied(exact) <= LIMIT;
invariant "at rest, nothing is missing: a window after its run, a region holds no slot"
  current.endsIn = 0 & current.keptEndsIn = 0 -> counted(current) = 0;
cover "the bound is reached with a lease" occupied(store.log) = LIMIT;
cover "only a forecast holds a slot" counted(current) > current.lease.slots & occupied(store.log) > RESERVE;
cover "an orphan is used" LOSES_DATA -> occupied(replaced.log) > RESERVE;
