-- One window of a quota, with reserves, allotments and data loss: "Allotments" in docs/design/protocol.md.
--
-- Each region suffers every fault. Any further ones are a rival who may spend any token of the pool at any time.

const
  REGIONS: 1;
  POOL: 3;       -- tokens
  RESERVE: 1;    -- tokens of each region
  IN_FLIGHT: 2;  -- lease requests of each region; a further one loses the oldest

  QUOTA: POOL + REGIONS * RESERVE;

type
  Mistake: enum {
    NONE,
    -- Each token exists once.
    ALLOTTED_AND_KEPT, RETURNED_AND_KEPT, NO_FENCE,
    -- Repeats change nothing.
    NO_SEQUENCE_NUMBER, NO_EPOCH, INSTALLED_TWICE,
    -- What a store has lost counts as spent.
    ALLOTMENT_BACK_AFTER_LOSS, RESERVE_BACK_AFTER_LOSS, RECREATED_WITHOUT_TOTAL,
    -- Nothing else does.
    ONLY_RETURNS_ARE_FREED, RESTART_SPENDS_ALLOTMENT
  };
  Id: scalarset(REGIONS);
  Tokens: -4 * QUOTA..4 * QUOTA;  -- a total is negative once the reserve is returned; only a mistake needs this much
  Age: 0..IN_FLIGHT - 1;          -- 0 is the newest
  Request: record isSent, isOfOldEpoch: boolean; total, returned: Tokens; end;  -- only a mistake uses `returned`

  Region: record
    -- The store.
    level: Tokens;
    total: Tokens;        -- all that was allotted, less all that was returned
    isExpired: boolean;   -- the window has outlasted its key
    -- The member.
    copy: Tokens;         -- `counted` in its local pool
    answer: enum { AWAITED, UNREAD, READ };  -- to its newest lease request
    -- On their way. A message that its receiver would ignore from now on is dropped.
    requests: array [Age] of Request;
    install: record isSent: boolean; total: Tokens; end;
    -- The pool's record.
    counted: Tokens;
  end;

var
  regions: array [Id] of Region;
  free: Tokens;
  spent: Tokens;
  hasLostData: boolean;

const PLANTED: NONE;  -- `run` plants each mistake in turn
function planted(mistake: Mistake): boolean; begin return mistake = PLANTED; end;

procedure dropInstall(var r: Region); begin r.install.isSent := false; r.install.total := 0; end;
procedure drop(var request: Request); begin clear request; request.total := 0; request.returned := 0; end;

-- A new session sends nothing before it has joined, so both are one step here.
procedure join(var r: Region);
begin
  r.copy := r.counted; r.answer := AWAITED; dropInstall(r);
  for age: Age do
    if planted(NO_EPOCH) then r.requests[age].isOfOldEpoch := r.requests[age].isSent; else drop(r.requests[age]); end;
  end;
end;

-- A replaced primary may serve all that it has, so the model spends that at once.
procedure loseBucket(var r: Region);
begin spent := spent + r.level; r.level := 0; r.total := 0; hasLostData := true; end;

startstate begin
  for id: Id do alias r: regions[id] do
    r.level := RESERVE; r.total := 0; r.isExpired := false; r.counted := 0;
    for age: Age do drop(r.requests[age]); end;
    join(r);
  end; end;
  free := POOL; spent := 0; hasLostData := false;
end;

rule "the rival admits" free > 0 ==> begin free := free - 1; spent := spent + 1; end;

ruleset id: Id do alias r: regions[id] do
  rule "admit" r.level > 0 ==> begin r.level := r.level - 1; spent := spent + 1; end;

  -- The planner returns any tokens, even those of the reserve. An expired bucket is recreated empty.
  ruleset returned: 0..QUOTA do rule "prepare and propose" returned <= r.level ==> begin
    if r.isExpired & !planted(RECREATED_WITHOUT_TOTAL) then r.total := r.copy; end;
    r.isExpired := false;
    if !planted(RETURNED_AND_KEPT) then r.level := r.level - returned; end;
    r.total := r.total - returned; r.answer := AWAITED;
    if !planted(NO_FENCE) then dropInstall(r); end;
    for age := IN_FLIGHT - 1 to 0 by -1 do if age > 0 then r.requests[age] := r.requests[age - 1]; end; end;
    drop(r.requests[0]); r.requests[0].isSent := true; r.requests[0].total := r.total;
    if planted(ONLY_RETURNS_ARE_FREED) then r.requests[0].returned := returned; end;
  end; end;

  ruleset age: Age do alias request: r.requests[age] do rule "apply a lease request" request.isSent ==> begin
    cover "a reserve is returned" request.total < 0;
    cover "a return counts as spent after all" request.total > r.counted;
    free := free + (planted(ONLY_RETURNS_ARE_FREED) ? request.returned : r.counted - request.total);
    r.counted := request.total;
    r.answer := age = 0 & !request.isOfOldEpoch ? UNREAD : AWAITED;
    for older: Age do
      if older >= age & !r.requests[older].isOfOldEpoch & !planted(NO_SEQUENCE_NUMBER) then
        drop(r.requests[older]);
      end;
    end;
  end; end; end;

  -- With the answer, or later for a claim.
  rule "allot a token" free > 0 ==> begin
    if !planted(ALLOTTED_AND_KEPT) then free := free - 1; end;
    r.counted := r.counted + 1;
    if r.answer = READ then r.answer := UNREAD; end;
  end;

  rule "the local pool catches up" begin
    r.copy := r.counted;
    if r.answer = UNREAD then r.answer := READ; r.install.isSent := true; r.install.total := r.copy; end;
  end;

  rule "install" r.install.isSent & !r.isExpired ==> begin
    if r.install.total > r.total then
      r.level := r.level + r.install.total - r.total;
      if !planted(INSTALLED_TWICE) then r.total := r.install.total; end;
    end;
    if !planted(INSTALLED_TWICE) then dropInstall(r); end;
  end;

  rule "the daemon restarts" begin
    if planted(RESTART_SPENDS_ALLOTMENT) & r.counted > 0 then r.counted := 0; end;
    join(r);
  end;

  rule "the store loses its data" begin
    loseBucket(r); r.isExpired := false;
    if planted(RESERVE_BACK_AFTER_LOSS) then r.level := RESERVE; end;
    if !planted(ALLOTMENT_BACK_AFTER_LOSS) then r.counted := 0; end;
    join(r);
  end;

  rule "the key expires" begin loseBucket(r); r.isExpired := true; end;
end; end;

function isAtRest(): boolean;
begin return forall id: Id do regions[id].answer = READ & !regions[id].install.isSent end; end;
function unspent(): Tokens; var sum: Tokens;
begin sum := free; for id: Id do sum := sum + regions[id].level; end; return sum; end;

invariant "never too much: at most the quota" spent <= QUOTA;
invariant "at rest, nothing is missing" isAtRest() & !hasLostData -> spent + unspent() >= QUOTA;
cover "the bound is reached" spent = QUOTA & !hasLostData;
cover "an allotment is at rest" isAtRest() & !hasLostData & exists id: Id do regions[id].total > 0 end;
cover "data loss costs tokens" isAtRest() & spent + unspent() < QUOTA;
