-- A failover to a copy that lags: "Models" in docs/design/protocol.md.
--
-- A copy may stop following at any time, and is a further primary from then on. Every primary answers for ever,
-- and each daemon may turn to any of them. A replica that dies takes no more steps. Data loss ends a history,
-- since leases.m has what follows. The limit is a reserve and one allotted token, and does not refill.
-- A member that stops in order leaves all that it knows to the next, so here the two are one.

const
  REPLICAS: 1;
  CALLS: 3;      -- in a history
  FAILOVERS: 1;  -- copies that are promoted
  TERMS: 1;      -- roll calls
  MEMORY: 2;     -- the answered calls that a daemon remembers
  RESERVE: 0;

  MEMBER: 0;

type
  Mistake: enum {
    NONE,
    -- Numbers.
    RESENT_TWICE, LEAVES_UNCHECKED,
    -- Memory.
    SHORT_MEMORY_UNNOTICED, RECALLED_NOT_REMEMBERED, DISOWNED_UNNOTICED, HANDED_CALLS_DROPPED,
    -- The roll.
    WRITES_OFF_THE_ROLL, ADMITS_ITSELF, FORGOTTEN_ADMISSION_IGNORED, UNANSWERED_ADMISSION_IGNORED,
    ANSWERED_NOT_EXPECTED,
    -- The roll call.
    WRITES_BEFORE_ROLL_CALL, WRITES_DURING_ROLL_CALL, NO_WAIT, STAYS_ON_OLD_SERVER, REPLICA_USES_LATE_ANSWER,
    MEMBER_USES_LATE_ANSWER, SAME_TERM, FORMER_DEPOSIT_COUNTS,
    -- Resending.
    NOTHING_RESENT, OUT_OF_ORDER, RESENT_AND_DENIED, RETRY_NOT_RESENT, RETURN_NOT_RESENT, RETURN_BY_AMOUNT,
    -- Data loss.
    SESSION_UNCHECKED, RESTART_ON_FORMER_SERVER, RESTART_ENDS_ROLL_CALL
  };
  Daemon: 0..REPLICAS;
  Replica: 1..REPLICAS;
  ServerId: 0..FAILOVERS;
  Term: 0..TERMS;
  -- Calls are numbered in the order of their store times. That serves as each writer's numbers too.
  Number: 0..CALLS;  -- 0 is none
  CallId: 1..CALLS;
  Level: -9..9;

  -- A charge has no id, and is refunded if its answer is recalled. All estimates are attempts of one request.
  Kind: enum { CHARGE, REFUND, ESTIMATE, SETTLE, INSTALL, GIVE_BACK, ADMIT, STRIKE };
  Call: record
    kind: Kind; writer: Daemon;
    about: Daemon;       -- who is admitted or struck off
    isRepeat: boolean;   -- it found its work done, and changed nothing
    isAnswered: boolean;
    isDisowned: boolean; -- its writer has found it absent, and so does not refund it
  end;
  Server: record
    level: Level; lease: enum { ABSENT, HELD, RETURNED }; receipt: enum { UNKNOWN, ISSUED, SETTLED };
    numbers: array [Daemon] of Number;
    roll, hasAnswered: array [Replica] of boolean;
    deposited: array [CallId] of boolean;
    term: Term; isCalling, hasNewSession: boolean;
    isNamed: boolean;    -- the member has written this server's own identity to it
    runs: array [CallId] of 0..2;  -- for the invariant only
  end;
  Writer: record
    answered, forgotten: Number;  -- the last of each
    open: Number;                 -- its call in flight
    isOverdue: boolean;           -- the answer to that counts as lost
    owesRefund, hasStopped: boolean;
    term: Term;
  end;

var
  servers: array [ServerId] of Server;
  newest: ServerId;
  calls: array [CallId] of Call;
  made: Number;
  writers: array [Daemon] of Writer;
  -- The member.
  current: ServerId;
  ended: Term;  -- that of the last roll call that it has ended, as its disk has it
  awaited: array [Replica] of boolean;
  unconfirmed: array [Replica] of boolean;  -- it has answered a roll call, and has not been admitted since
  isHeld: array [Replica] of boolean;       -- it has stopped, and the member has its calls
  hasRestarted, isLost: boolean;
  -- The callers and the rival.
  estimate: enum { UNANSWERED, ADMITTED, TAKEN_BACK };
  isReturned: boolean;
  admitted: Level;

const PLANTED: NONE;  -- `run` plants each mistake in turn
function planted(mistake: Mistake): boolean; begin return mistake = PLANTED; end;

procedure reset();
begin
  clear servers; clear calls; clear writers; clear awaited; clear unconfirmed; clear isHeld; clear estimate;
  for s: ServerId do servers[s].level := 0; end;
  newest := 0; made := 0; current := 0; ended := 0; admitted := 0;
  hasRestarted := false; isLost := false; isReturned := false;
end;
procedure loseData(); begin reset(); isLost := true; end;

ruleset isLeased: boolean; isOnRoll: boolean do startstate begin
  reset();
  alias first: servers[0] do
    first.isNamed := true; first.roll[1] := isOnRoll; first.level := RESERVE;
    if isLeased then first.lease := HELD; first.level := RESERVE + 1; end;
  end;
end; end;

ruleset s: ServerId do rule "a copy stops following" !isLost & s <= newest & newest < FAILOVERS ==> begin
  newest := newest + 1; servers[newest] := servers[s]; servers[newest].isNamed := false;
end; end;

----------------------------------------------------------------------------------------------------------- Calls

function isAtRest(): boolean; begin return !isLost & !servers[current].isCalling; end;

function mayUse(d: Daemon; s: ServerId): boolean;
begin
  if isLost | s > newest | writers[d].hasStopped then return false; end;
  if d = MEMBER then return s = current & isAtRest(); end;
  return (servers[s].isNamed | planted(WRITES_BEFORE_ROLL_CALL))
    & (!servers[s].isCalling | planted(WRITES_DURING_ROLL_CALL))
    & (servers[s].roll[d] | planted(WRITES_OFF_THE_ROLL))
    & (servers[s].term >= writers[d].term | planted(STAYS_ON_OLD_SERVER));
end;
function mayCall(d: Daemon; s: ServerId): boolean;
begin return made < CALLS & writers[d].open = 0 & mayUse(d, s) & servers[s].numbers[d] >= writers[d].answered; end;

function isDone(var server: Server; kind: Kind): boolean;
begin
  return kind = ESTIMATE & server.receipt != UNKNOWN | kind = SETTLE & server.receipt != ISSUED
    | kind = INSTALL & server.lease != ABSENT | kind = GIVE_BACK & server.lease = RETURNED;
end;

-- Denies nothing, so the level may fall below zero.
procedure run(var server: Server; c: CallId);
begin
  server.numbers[calls[c].writer] := c;
  if server.runs[c] < 2 then server.runs[c] := server.runs[c] + 1; end;
  if isDone(server, calls[c].kind) then return; end;
  switch calls[c].kind
    case CHARGE: server.level := server.level - 1;
    case REFUND: server.level := server.level + 1;
    case ESTIMATE: server.level := server.level - 1; server.receipt := ISSUED;
    case SETTLE: server.level := server.level + 1; server.receipt := SETTLED;
    case INSTALL: server.level := server.level + 1; server.lease := HELD;
    case GIVE_BACK:
      -- The pool goes by the total that was answered, whichever attempt has removed the token.
      if server.lease = HELD & !(planted(RETURN_BY_AMOUNT) & calls[c].isRepeat) then
        server.level := server.level - 1;
      end;
      server.lease := RETURNED;
    case ADMIT: server.roll[calls[c].about] := true;
    case STRIKE: server.roll[calls[c].about] := false;
  end;
end;

procedure call(d: Daemon; s: ServerId; kind: Kind; about: Daemon);
begin
  made := made + 1; writers[d].open := made;
  calls[made].kind := kind; calls[made].writer := d; calls[made].about := about;
  calls[made].isRepeat := isDone(servers[s], kind);
  run(servers[s], made);
end;

procedure closeCall(d: Daemon); begin writers[d].open := 0; writers[d].isOverdue := false; end;

procedure remember(d: Daemon); var kept: Number;
begin
  calls[writers[d].open].isAnswered := true; writers[d].answered := writers[d].open;
  kept := 0;
  for c := CALLS to 1 by -1 do
    if calls[c].writer = d & calls[c].isAnswered & c > writers[d].forgotten then
      if kept = MEMORY then writers[d].forgotten := c; else kept := kept + 1; end;
    end;
  end;
end;

ruleset d: Daemon; s: ServerId do
  rule "charge" mayCall(d, s) & servers[s].level > 0 ==> begin call(d, s, CHARGE, 0); end;
  rule "refund a recalled charge" mayCall(d, s) & writers[d].owesRefund ==>
  begin writers[d].owesRefund := false; call(d, s, REFUND, 0); end;
  rule "estimate" mayCall(d, s) & estimate = UNANSWERED & (servers[s].level > 0 | servers[s].receipt = ISSUED) ==>
  begin call(d, s, ESTIMATE, 0); end;
  rule "settle at no cost" mayCall(d, s) & estimate != UNANSWERED & servers[s].receipt != UNKNOWN ==> begin
    if estimate = ADMITTED then estimate := TAKEN_BACK; admitted := admitted - 1; end;
    call(d, s, SETTLE, 0);
  end;

  -- The server has a copy of the answer, which the writer reads before its next call.
  rule "recall an answer"
    writers[d].open > 0 & calls[writers[d].open].kind = CHARGE & !writers[d].owesRefund & mayUse(d, s)
    & servers[s].numbers[d] = writers[d].open
  ==> begin
    if !planted(RECALLED_NOT_REMEMBERED) then remember(d); end;
    writers[d].owesRefund := true; closeCall(d);
  end;
  rule "find a charge absent"
    writers[d].open > 0 & calls[writers[d].open].kind = CHARGE & mayUse(d, s) & servers[s].numbers[d] < writers[d].open
  ==> begin calls[writers[d].open].isDisowned := true; closeCall(d); end;
end;

rule "install" mayCall(MEMBER, current) & servers[current].lease = ABSENT ==>
begin call(MEMBER, current, INSTALL, 0); end;
rule "prepare a return"
  mayCall(MEMBER, current) & !isReturned
  & (servers[current].lease = HELD & servers[current].level > 0 | servers[current].lease = RETURNED)
==> begin call(MEMBER, current, GIVE_BACK, 0); end;

ruleset d: Daemon do
  rule "an answer arrives" writers[d].open > 0 & !writers[d].isOverdue ==> begin
    switch calls[writers[d].open].kind
      case CHARGE: admitted := admitted + 1;
      case ESTIMATE: if estimate = UNANSWERED then estimate := ADMITTED; admitted := admitted + 1; end;
      -- The rival spends it.
      case GIVE_BACK: isReturned := true; admitted := admitted + 1;
    end;
    remember(d); closeCall(d);
  end;
  rule "an answer is lost" writers[d].open > 0 ==> begin closeCall(d); end;
end;

-------------------------------------------------------------------------------------------------------- The roll

ruleset r: Replica do
  -- The replica may write before the member has its answer, so the member remembers an admission as it sends it.
  rule "admit a replica"
    mayCall(MEMBER, current) & (!servers[current].roll[r] | unconfirmed[r]) & !writers[r].hasStopped
  ==> begin
    call(MEMBER, current, ADMIT, r); unconfirmed[r] := false;
    if !planted(UNANSWERED_ADMISSION_IGNORED) then remember(MEMBER); closeCall(MEMBER); end;
  end;
  -- It may only seem to be silent.
  rule "strike a replica off" mayCall(MEMBER, current) & servers[current].roll[r] ==>
  begin call(MEMBER, current, STRIKE, r); end;
  rule "a replica admits itself" planted(ADMITS_ITSELF) & isAtRest() ==> begin servers[current].roll[r] := true; end;

  ruleset s: ServerId do rule "a replica stops in order"
    !isLost & s <= newest & !writers[r].hasStopped & servers[s].roll[r]
    & (servers[s].numbers[r] >= writers[r].answered | planted(LEAVES_UNCHECKED))
  ==> begin servers[s].roll[r] := false; closeCall(r); writers[r].hasStopped := true; end; end;
  rule "the member takes its calls, or drops them" isAtRest() & writers[r].hasStopped ==>
  begin isHeld[r] := !isHeld[r]; end;
end;

--------------------------------------------------------------------------------------------------- The roll call

function isRemembered(d: Daemon; c: CallId): boolean;
begin return calls[c].writer = d & calls[c].isAnswered & c > writers[d].forgotten; end;
function remembersTooLittle(d: Daemon; s: ServerId): boolean;
begin return servers[s].numbers[d] < writers[d].forgotten & !planted(SHORT_MEMORY_UNNOTICED); end;
function cannotComplete(d: Daemon; s: ServerId): boolean;
begin
  return remembersTooLittle(d, s)
    | servers[s].numbers[d] > 0 & calls[servers[s].numbers[d]].isDisowned & !planted(DISOWNED_UNNOTICED);
end;
function isLacking(s: ServerId; c: CallId): boolean; begin return servers[s].numbers[calls[c].writer] < c; end;

ruleset s: ServerId do rule "the member opens a roll call"
  !isLost & s <= newest & s != current & writers[MEMBER].term < TERMS
==> begin
  if servers[s].hasNewSession != hasRestarted & !planted(SESSION_UNCHECKED) | cannotComplete(MEMBER, s)
    | exists r: Replica do isHeld[r] & cannotComplete(r, s) end
  then loseData(); return; end;
  current := s;
  writers[MEMBER].isOverdue := writers[MEMBER].open > 0 & !planted(MEMBER_USES_LATE_ANSWER);
  if !planted(SAME_TERM) | writers[MEMBER].term = 0 then writers[MEMBER].term := writers[MEMBER].term + 1; end;
  alias server: servers[s] do
    server.term := writers[MEMBER].term; server.isCalling := true; server.isNamed := true;
    if !planted(FORMER_DEPOSIT_COUNTS) then clear server.hasAnswered; clear server.deposited; end;
    awaited := server.roll;
  end;
  for c: CallId do
    if calls[c].kind = ADMIT & isRemembered(MEMBER, c) & isLacking(s, c) & !planted(FORGOTTEN_ADMISSION_IGNORED) then
      awaited[calls[c].about] := true;
    end;
  end;
  for r: Replica do
    -- A former primary may have run a strike whose answer was lost.
    awaited[r] := (awaited[r] | unconfirmed[r]) & !isHeld[r];
    for c: CallId do
      if isHeld[r] & isRemembered(r, c) & !planted(HANDED_CALLS_DROPPED) then servers[s].deposited[c] := true; end;
    end;
  end;
end; end;

ruleset r: Replica; s: ServerId do rule "a replica answers"
  servers[s].isCalling & servers[s].term >= writers[r].term & !servers[s].hasAnswered[r] & !writers[r].hasStopped
==> begin
  if cannotComplete(r, s) then loseData(); return; end;
  writers[r].term := servers[s].term;
  writers[r].isOverdue := writers[r].open > 0 & !planted(REPLICA_USES_LATE_ANSWER);
  servers[s].hasAnswered[r] := true;
  for c: CallId do if isRemembered(r, c) & isLacking(s, c) then servers[s].deposited[c] := true; end; end;
end; end;

function hasAllAnswers(): boolean;
begin
  return servers[current].isCalling
    & forall r: Replica do !awaited[r] | servers[current].hasAnswered[r] | planted(NO_WAIT) end;
end;
function isToResend(c: CallId): boolean;
begin
  return (isRemembered(MEMBER, c) | servers[current].deposited[c]) & !planted(NOTHING_RESENT)
    & !(planted(RETRY_NOT_RESENT) & calls[c].kind = ESTIMATE & calls[c].isRepeat)
    & !(planted(RETURN_NOT_RESENT) & calls[c].kind = GIVE_BACK);
end;
function isDue(c: CallId): boolean; begin return isToResend(c) & isLacking(current, c); end;

-- The server skips a call whose number it has, so a repeat is no step.
ruleset c: CallId do rule "resend a call"
  hasAllAnswers() & (isDue(c) | planted(RESENT_TWICE) & isToResend(c) & servers[current].runs[c] = 1)
  & forall earlier: CallId do
    earlier >= c | !isDue(earlier) | planted(OUT_OF_ORDER) & calls[earlier].writer != calls[c].writer
  end
==> begin
  alias server: servers[current] do
    if planted(RESENT_AND_DENIED) & calls[c].kind = CHARGE & server.level <= 0 then
      server.numbers[calls[c].writer] := c;
    else
      run(server, c);
    end;
    cover "a resent call leaves a debt" CALLS > RESERVE + 1 -> server.level < 0;
  end;
end; end;

rule "the member ends the roll call" hasAllAnswers() & forall c: CallId do !isDue(c) end ==> begin
  cover "a replica's calls were resent" exists c: CallId do servers[current].deposited[c] end;
  ended := writers[MEMBER].term;
  for r: Replica do
    unconfirmed[r] := unconfirmed[r] | servers[current].hasAnswered[r] & !planted(ANSWERED_NOT_EXPECTED);
  end;
  alias server: servers[current] do server.isCalling := false; clear server.hasAnswered; clear server.deposited; end;
  clear awaited;
end;

-- It remembers no call.
ruleset s: ServerId do rule "the member is killed, and restarts" !isLost & !hasRestarted & s <= newest ==> begin
  if planted(RESTART_ENDS_ROLL_CALL) then servers[s].isCalling := false; end;
  if planted(RESTART_ON_FORMER_SERVER) then ended := 0; end;
  if !servers[s].isNamed | servers[s].term < ended | servers[s].isCalling then loseData(); return; end;
  current := s; hasRestarted := true; servers[s].hasNewSession := true;
  clear awaited; clear unconfirmed; clear isHeld;
  clear writers[MEMBER]; writers[MEMBER].term := servers[s].term;
  -- Its writers are new, so no server lacks a call of theirs.
  writers[MEMBER].forgotten := made;
  for any: ServerId do if any <= newest then servers[any].numbers[MEMBER] := made; end; end;
end; end;

------------------------------------------------------------------------------------------------------ Properties

function holdsOnce(var server: Server; c: CallId): boolean;
begin
  switch calls[c].kind
    case ESTIMATE: return server.receipt != UNKNOWN;
    case SETTLE: return server.receipt = SETTLED;
    else return server.runs[c] = 1;
  end;
end;

invariant "never too much: the region and the rival admit at most the limit" admitted <= RESERVE + 1;
invariant "nothing is left to admit beyond the limit"
  isAtRest() -> admitted + servers[current].level + (servers[current].lease = ABSENT ? 1 : 0) <= RESERVE + 1;
invariant "at rest, the store has every answered call once"
  isAtRest() -> forall c: CallId do !calls[c].isAnswered | holdsOnce(servers[current], c) end;
invariant "at rest, the store has no charge that nobody will refund"
  isAtRest() -> forall c: CallId do !calls[c].isDisowned | servers[current].runs[c] = 0 end;
cover "the limit is reached after a roll call" admitted = RESERVE + 1 & isAtRest() & current > 0;
cover "data is lost" isLost;
