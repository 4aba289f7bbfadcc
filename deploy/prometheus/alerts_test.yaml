# Tests when each alert fires and when it must not: `promtool test rules alerts_test.yaml`.
rule_files: [alerts.yaml]
evaluation_interval: 15s

tests:
  - name: a broken promise pages at once, and for an hour
    interval: 5s
    input_series:
      - { series: 'quorate_promise_breaches_total{job="quorate",region="us-east",check="books"}', values: "0x20 1 2 2x9 0x1000" }
      - { series: 'quorate_promise_breaches_total{job="quorate",region="eu-west",check="books"}', values: "0x1000" }
    alert_rule_test:
      - { alertname: QuoratePromiseBroken, eval_time: 1m, exp_alerts: [] }
      - alertname: QuoratePromiseBroken
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, region: us-east, check: books }
            exp_annotations:
              summary: "us-east found that a limit can be exceeded (check books, 2 times)"
              description: "The daemon's own check found that more may be admitted than a limit allows. This is a bug or damaged data, never load."
              runbook_url: "docs/runbooks.md#quoratepromisebroken"
      - alertname: QuoratePromiseBroken
        eval_time: 50m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, region: us-east, check: books }
            exp_annotations:
              summary: "us-east found that a limit can be exceeded (check books, 2 times)"
              description: "The daemon's own check found that more may be admitted than a limit allows. This is a bug or damaged data, never load."
              runbook_url: "docs/runbooks.md#quoratepromisebroken"
      - { alertname: QuoratePromiseBroken, eval_time: 80m, exp_alerts: [] }

  - name: what is committed may exceed a limit only while policies change
    interval: 5s
    input_series:
      - { series: 'quorate_pool_committed_ratio{job="quorate",region="us-east",policy="p",of="burst"}', values: "1x60 1.25x60" }
      - { series: 'quorate_policies_settled{job="quorate",region="us-east"}', values: "1x120" }
      - { series: 'quorate_pool_committed_ratio{job="quorate",region="eu-west",policy="p",of="burst"}', values: "1.25x120" }
      - { series: 'quorate_policies_settled{job="quorate",region="eu-west"}', values: "0x120" }
    alert_rule_test:
      - { alertname: QuorateOvercommitted, eval_time: 4m, exp_alerts: [] }
      - alertname: QuorateOvercommitted
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, region: us-east, policy: p, of: burst }
            exp_annotations:
              summary: "p: regions may hold 125% of a limit's burst, seen by us-east"
              description: "Reserves and leases of one bucket come to more than its whole limit, and no change of policies is under way."
              runbook_url: "docs/runbooks.md#quorateovercommitted"

  - name: all regions together against the bound, from outside
    interval: 5s
    input_series:
      - { series: 'quorate_hot_bucket_tokens_total{job="quorate",region="us-east",policy="p",bucket="b",result="admitted"}', values: "0+30x120" }
      - { series: 'quorate_hot_bucket_tokens_total{job="quorate",region="eu-west",policy="p",bucket="b",result="admitted"}', values: "0+15x60 900+45x60" }
      - { series: 'quorate_hot_bucket_tokens_total{job="quorate",region="eu-west",policy="p",bucket="b",result="denied"}', values: "0+900x120" }
      - { series: 'quorate_hot_bucket_refunded_tokens_total{job="quorate",region="us-east",policy="p",bucket="b"}', values: "0x120" }
      - { series: 'quorate_hot_bucket_bound_tokens{job="quorate",region="us-east",policy="p",bucket="b"}', values: "700x120" }
      - { series: 'quorate_hot_bucket_bound_tokens{job="quorate",region="eu-west",policy="p",bucket="b"}', values: "700x120" }
    alert_rule_test:
      - { alertname: QuorateOveradmitted, eval_time: 4m, exp_alerts: [] }
      - alertname: QuorateOveradmitted
        eval_time: 9m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, policy: p, bucket: b }
            exp_annotations:
              summary: "p: all regions together admitted 900 tokens of one bucket in a minute, more than its bound"
              description: "A reset can cause this, and so can a setting that serves through faults. `quorate bucket show --policy p b` explains the bucket."
              runbook_url: "docs/runbooks.md#quorateoveradmitted"

  - name: a bound that was lowered a moment ago counts as it was
    interval: 5s
    input_series:
      - { series: 'quorate_hot_bucket_tokens_total{job="quorate",region="us-east",policy="p",bucket="b",result="admitted"}', values: "0+45x120" }
      - { series: 'quorate_hot_bucket_refunded_tokens_total{job="quorate",region="us-east",policy="p",bucket="b"}', values: "0x120" }
      - { series: 'quorate_hot_bucket_bound_tokens{job="quorate",region="us-east",policy="p",bucket="b"}', values: "1000x60 10x60" }
    alert_rule_test:
      - { alertname: QuorateOveradmitted, eval_time: 6m, exp_alerts: [] }

  - name: a whole limit that is spent between two rare scrapes is no excess
    interval: 25s
    input_series:
      - { series: 'quorate_hot_bucket_tokens_total{job="quorate",region="us-east",policy="p",bucket="b",result="admitted"}', values: "1x4 1000x20" }
      - { series: 'quorate_hot_bucket_refunded_tokens_total{job="quorate",region="us-east",policy="p",bucket="b"}', values: "0x25" }
      - { series: 'quorate_hot_bucket_bound_tokens{job="quorate",region="us-east",policy="p",bucket="b"}', values: "1000x25" }
      - { series: 'quorate_policy_bound_tokens{job="quorate",region="us-east",policy="p"}', values: "1000x25" }
      - { series: 'quorate_policy_bound_tokens_per_second{job="quorate",region="us-east",policy="p"}', values: "0x25" }
    alert_rule_test:
      - { alertname: QuorateOveradmitted, eval_time: 135s, exp_alerts: [] }
      - { alertname: QuorateOveradmitted, eval_time: 150s, exp_alerts: [] }

  - name: refunded tokens may be admitted again, and a restart adds nothing
    interval: 5s
    input_series:
      - { series: 'quorate_hot_bucket_tokens_total{job="quorate",region="us-east",policy="p",bucket="b",result="admitted"}', values: "0+500x60 0+500x60" }
      - { series: 'quorate_hot_bucket_refunded_tokens_total{job="quorate",region="us-east",policy="p",bucket="b"}', values: "0+450x60 0+450x60" }
      - { series: 'quorate_hot_bucket_bound_tokens{job="quorate",region="us-east",policy="p",bucket="b"}', values: "1000x121" }
    alert_rule_test:
      - { alertname: QuorateOveradmitted, eval_time: 4m, exp_alerts: [] }
      - { alertname: QuorateOveradmitted, eval_time: 330s, exp_alerts: [] }

  - name: a daemon that does not answer
    interval: 5s
    input_series:
      - { series: 'up{job="quorate",instance="a:8083"}', values: "1x20 0x60" }
      - { series: 'up{job="quorate",instance="b:8083"}', values: "1x100" }
      - { series: 'up{job="prometheus",instance="c"}', values: "0x100" }
    alert_rule_test:
      - { alertname: QuorateDown, eval_time: 1m, exp_alerts: [] }
      - { alertname: QuorateDown, eval_time: 2m, exp_alerts: [] }
      - alertname: QuorateDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, instance: a:8083 }
            exp_annotations:
              summary: "a:8083 does not answer"
              description: "The daemon's admin listener cannot be scraped. If the daemon is down, its callers get decisions only if they can ask another."
              runbook_url: "docs/runbooks.md#quoratedown"

  - name: a region that is not ready
    interval: 5s
    input_series:
      - { series: 'quorate_ready{job="quorate",region="us-east"}', values: "1x20 0x60" }
      - { series: 'quorate_ready{job="quorate",region="eu-west"}', values: "1x100" }
    alert_rule_test:
      - { alertname: QuorateNotReady, eval_time: 2m, exp_alerts: [] }
      - alertname: QuorateNotReady
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, region: us-east }
            exp_annotations:
              summary: "us-east is not ready"
              description: "Its member or at least half of its daemons are not ready, and may deny requests within the limit. `/readyz` says why."
              runbook_url: "docs/runbooks.md#quoratenotready"

  - name: no region leads
    interval: 5s
    input_series:
      - { series: 'quorate_raft_leader{job="quorate",region="us-east"}', values: "1x20 0x60" }
      - { series: 'quorate_raft_leader{job="quorate",region="eu-west"}', values: "0x100" }
    alert_rule_test:
      - { alertname: QuorateNoLeader, eval_time: 90s, exp_alerts: [] }
      - alertname: QuorateNoLeader
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate }
            exp_annotations:
              summary: "No region leads the pool of quorate"
              description: "No region gets leases, so pooled limits follow their `on_partition`. By default, recent tenants keep up to half of a rate, a sliding limit or a short quota for an hour. New tenants, longer quotas and permits soon have only the reserve."
              runbook_url: "docs/runbooks.md#quoratenoleader"

  - name: a line that is cut, and a region that is cut off
    interval: 5s
    input_series:
      - { series: 'quorate_peer_reachable{job="quorate",region="us-east",peer="eu-west"}', values: "1x20 0x200" }
      - { series: 'quorate_peer_reachable{job="quorate",region="us-east",peer="ap-south"}', values: "1x20 0x200" }
      - { series: 'quorate_peer_reachable{job="quorate",region="eu-west",peer="us-east"}', values: "1x20 0x200" }
      - { series: 'quorate_peer_reachable{job="quorate",region="eu-west",peer="ap-south"}', values: "1x220" }
    alert_rule_test:
      - { alertname: QuorateCutOff, eval_time: 90s, exp_alerts: [] }
      - alertname: QuorateCutOff
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, region: us-east }
            exp_annotations:
              summary: "us-east reaches no other region"
              description: "It gets no leases, so pooled limits follow their `on_partition`. By default, recent tenants keep up to half of a rate, a sliding limit or a short quota for an hour. New tenants, longer quotas and permits soon have only the reserve."
              runbook_url: "docs/runbooks.md#quoratecutoff"
      - { alertname: QuoratePeerUnreachable, eval_time: 3m, exp_alerts: [] }
      - alertname: QuoratePeerUnreachable
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, region: us-east, peer: eu-west }
            exp_annotations:
              summary: "us-east does not reach eu-west"
              description: "The peer's member is down, or the link to it is, in at least one direction."
              runbook_url: "docs/runbooks.md#quoratepeerunreachable"
          - exp_labels: { severity: ticket, job: quorate, region: us-east, peer: ap-south }
            exp_annotations:
              summary: "us-east does not reach ap-south"
              description: "The peer's member is down, or the link to it is, in at least one direction."
              runbook_url: "docs/runbooks.md#quoratepeerunreachable"
          - exp_labels: { severity: ticket, job: quorate, region: eu-west, peer: us-east }
            exp_annotations:
              summary: "eu-west does not reach us-east"
              description: "The peer's member is down, or the link to it is, in at least one direction."
              runbook_url: "docs/runbooks.md#quoratepeerunreachable"

  - name: a leader that changes again and again
    interval: 5s
    input_series:
      - { series: 'quorate_raft_leader_changes_total{job="quorate",region="us-east"}', values: "1x180 1+0.05x180" }
      - { series: 'quorate_raft_leader_changes_total{job="quorate",region="eu-west"}', values: "1x180 1+0.05x180" }
    alert_rule_test:
      - { alertname: QuorateLeaderFlaps, eval_time: 15m, exp_alerts: [] }
      - alertname: QuorateLeaderFlaps
        eval_time: 30m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate }
            exp_annotations:
              summary: "The leader of quorate has changed 8.95 times in 15 minutes"
              description: "Each election pauses leasing for seconds."
              runbook_url: "docs/runbooks.md#quorateleaderflaps"

  - name: regions that are too far apart
    interval: 5s
    input_series:
      - { series: 'quorate_peer_rtt_seconds{job="quorate",region="us-east",peer="ap-south"}', values: "0.08x60 0.4x200" }
    alert_rule_test:
      - { alertname: QuorateFarApart, eval_time: 4m, exp_alerts: [] }
      - alertname: QuorateFarApart
        eval_time: 16m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, region: us-east, peer: ap-south }
            exp_annotations:
              summary: "us-east is 400ms from ap-south"
              description: "Longer than `cluster.rtt_max`, from which Raft's timeouts follow."
              runbook_url: "docs/runbooks.md#quoratefarapart"

  - name: a replica that is behind
    interval: 5s
    input_series:
      - { series: 'quorate_raft_apply_lag_entries{job="quorate",region="us-east"}', values: "1000x20 1001x60" }
    alert_rule_test:
      - { alertname: QuorateBehind, eval_time: 1m, exp_alerts: [] }
      - alertname: QuorateBehind
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, region: us-east }
            exp_annotations:
              summary: "us-east has 1001 entries of the log to apply"
              description: "Its leases and policies lag behind the other regions'."
              runbook_url: "docs/runbooks.md#quoratebehind"

  - name: a region without its Redis
    interval: 5s
    input_series:
      - { series: 'quorate_store_attached{job="quorate",region="us-east"}', values: "1x20 0x60" }
    alert_rule_test:
      - { alertname: QuorateStoreDetached, eval_time: 1m, exp_alerts: [] }
      - alertname: QuorateStoreDetached
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, region: us-east }
            exp_annotations:
              summary: "us-east has no Redis"
              description: "Its member or at least half of its daemons decide by `on_store_failure`, which by default denies. Shadow and unlimited policies deny nothing."
              runbook_url: "docs/runbooks.md#quoratestoredetached"

  - name: requests that Redis does not answer, in calls of ten
    interval: 5s
    input_series:
      - { series: 'quorate_store_errors_total{job="quorate",region="us-east",kind="timeout"}', values: "0+1x120 120+10x120" }
      - { series: 'quorate_decision_seconds_count{job="quorate",region="us-east",protocol="grpc",result="allowed"}', values: "0+500x240" }
      - { series: 'quorate_store_call_seconds_count{job="quorate",region="us-east",operation="take"}', values: "0+50x240" }
    alert_rule_test:
      - { alertname: QuorateStoreErrors, eval_time: 9m, exp_alerts: [] }
      - alertname: QuorateStoreErrors
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, region: us-east }
            exp_annotations:
              summary: "us-east: 2% of the requests get no answer from Redis"
              description: "Calls time out, or their connections break. `on_store_failure` decides those requests, and by default denies them."
              runbook_url: "docs/runbooks.md#quoratestoreerrors"

  - name: calls to Redis that are slow
    interval: 5s
    input_series:
      - { series: 'quorate_store_call_seconds_bucket{job="quorate",region="us-east",operation="take",le="0.01"}', values: "0+100x240" }
      - { series: 'quorate_store_call_seconds_bucket{job="quorate",region="us-east",operation="take",le="0.02"}', values: "0+100x240" }
      - { series: 'quorate_store_call_seconds_bucket{job="quorate",region="us-east",operation="take",le="+Inf"}', values: "0+100x240" }
      - { series: 'quorate_store_call_seconds_bucket{job="quorate",region="eu-west",operation="take",le="0.01"}', values: "0+50x240" }
      - { series: 'quorate_store_call_seconds_bucket{job="quorate",region="eu-west",operation="take",le="0.02"}', values: "0+100x240" }
      - { series: 'quorate_store_call_seconds_bucket{job="quorate",region="eu-west",operation="take",le="+Inf"}', values: "0+100x240" }
    alert_rule_test:
      - { alertname: QuorateStoreSlow, eval_time: 9m, exp_alerts: [] }
      - alertname: QuorateStoreSlow
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, region: eu-west }
            exp_annotations:
              summary: "eu-west: one call to Redis in a hundred takes longer than 19.8ms"
              description: "Near `store.redis.timeout` decisions begin to fail."
              runbook_url: "docs/runbooks.md#quoratestoreslow"

  - name: a Redis that lost its data; a daemon that starts is none
    interval: 5s
    input_series:
      - { series: 'quorate_store_data_losses_total{job="quorate",region="us-east"}', values: "0x100 1x200" }
      - { series: 'quorate_store_data_losses_total{job="quorate",region="eu-west"}', values: "1x100 0x200" }
    alert_rule_test:
      - { alertname: QuorateStoreLostData, eval_time: 8m, exp_alerts: [] }
      - alertname: QuorateStoreLostData
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, region: us-east }
            exp_annotations:
              summary: "us-east: Redis has lost its data"
              description: "The region's part of each limit counts as spent, so requests within the limit may be denied. The member's log has the cause."
              runbook_url: "docs/runbooks.md#quoratestorelostdata"

  - name: a Redis that evicts
    interval: 5s
    input_series:
      - { series: 'quorate_redis_evicted_keys_total{job="quorate",region="us-east"}', values: "0x60 9x200" }
    alert_rule_test:
      - { alertname: QuorateRedisEvicts, eval_time: 4m, exp_alerts: [] }
      - alertname: QuorateRedisEvicts
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, region: us-east }
            exp_annotations:
              summary: "us-east: Redis evicts keys"
              description: "Each eviction counts as data loss, so requests within the limit may be denied."
              runbook_url: "docs/runbooks.md#quorateredisevicts"

  - name: a Redis that fills; one without a limit does not
    interval: 5s
    input_series:
      - { series: 'quorate_redis_memory_bytes{job="quorate",region="us-east"}', values: "100x60 900x200" }
      - { series: 'quorate_redis_memory_max_bytes{job="quorate",region="us-east"}', values: "1000x260" }
      - { series: 'quorate_redis_memory_bytes{job="quorate",region="eu-west"}', values: "900x260" }
      - { series: 'quorate_redis_memory_max_bytes{job="quorate",region="eu-west"}', values: "0x260" }
    alert_rule_test:
      - { alertname: QuorateRedisFills, eval_time: 4m, exp_alerts: [] }
      - alertname: QuorateRedisFills
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, region: us-east }
            exp_annotations:
              summary: "us-east: Redis has filled 90% of its memory"
              description: "A full Redis refuses every charge, so `on_store_failure` decides."
              runbook_url: "docs/runbooks.md#quorateredisfills"

  - name: decisions without Redis
    interval: 5s
    input_series:
      - { series: 'quorate_fallbacks_total{job="quorate",region="us-east",policy="p",action="deny"}', values: "0x60 0+5x100" }
    alert_rule_test:
      - { alertname: QuorateFallbacks, eval_time: 4m, exp_alerts: [] }
      - alertname: QuorateFallbacks
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, region: us-east, policy: p, action: deny }
            exp_annotations:
              summary: "p: us-east decides without its Redis (deny, 1/s)"
              description: "The policy's `on_store_failure` decides."
              runbook_url: "docs/runbooks.md#quoratefallbacks"

  - name: denials for lack of a lease; a used-up limit is none
    interval: 5s
    input_series:
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="p",mode="strict",result="allowed",reason="ok"}', values: "0+90x240" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="p",mode="strict",result="denied",reason="no_lease"}', values: "0x120 0+10x120" }
      - { series: 'quorate_decisions_total{job="quorate",region="eu-west",policy="p",mode="strict",result="allowed",reason="ok"}', values: "0+10x240" }
      - { series: 'quorate_decisions_total{job="quorate",region="eu-west",policy="p",mode="strict",result="denied",reason="over_limit"}', values: "0+90x240" }
    alert_rule_test:
      - { alertname: QuorateDeniesForLackOfLease, eval_time: 9m, exp_alerts: [] }
      - alertname: QuorateDeniesForLackOfLease
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, region: us-east, policy: p }
            exp_annotations:
              summary: "p: us-east denies 10% because no lease arrived in time"
              description: "Callers are denied although the limit as a whole may not be used up."
              runbook_url: "docs/runbooks.md#quoratedeniesforlackoflease"

  - name: a change makes a policy deny, a second does not help, and a rollback does
    interval: 1m
    input_series:
      - { series: 'quorate_policies_version{job="quorate",region="us-east"}', values: "6x19 7x9 8x69 9x20" }
      - { series: 'quorate_policies_version{job="quorate",region="eu-west"}', values: "6x19 7x100" }
      - { series: 'quorate_policy_changed_timestamp_seconds{job="quorate",region="us-east",policy="p",version="7"}', values: "_x20 1200x9 stale" }
      - { series: 'quorate_policy_changed_timestamp_seconds{job="quorate",region="eu-west",policy="p",version="7"}', values: "_x20 1200x100" }
      - { series: 'quorate_policy_changed_timestamp_seconds{job="quorate",region="us-east",policy="p",version="8"}', values: "_x30 1800x69 stale" }
      - { series: 'quorate_policy_changed_timestamp_seconds{job="quorate",region="us-east",policy="p",version="9"}', values: "_x100 6000x20" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="p",result="allowed",reason="ok"}', values: "0+600x20 12060+60x79 17400+600x19" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="p",result="denied",reason="over_limit"}', values: "0x20 540+540x79 43200x19" }
    alert_rule_test:
      - { alertname: QuorateDeniesAfterChange, eval_time: 19m, exp_alerts: [] }
      - alertname: QuorateDeniesAfterChange
        eval_time: 27m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, policy: p, version: "7" }
            exp_annotations:
              summary: "p denies 90% of its requests as over_limit since version 7 of the policies"
              description: "It denied few before. `quorate policies history 7` shows the change, and `quorate policies rollback` undoes it."
              runbook_url: "docs/runbooks.md#quoratedeniesafterchange"
      - alertname: QuorateDeniesAfterChange
        eval_time: 99m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, policy: p, version: "7" }
            exp_annotations:
              summary: "p denies 90% of its requests as over_limit since version 7 of the policies"
              description: "It denied few before. `quorate policies history 7` shows the change, and `quorate policies rollback` undoes it."
              runbook_url: "docs/runbooks.md#quoratedeniesafterchange"
      - { alertname: QuorateDeniesAfterChange, eval_time: 105m, exp_alerts: [] }

  - name: a new policy denies at once, and a lowered quota only after half an hour and another change
    interval: 1m
    input_series:
      - { series: 'quorate_policies_version{job="quorate",region="us-east"}', values: "6x19 7x19 8x30" }
      - { series: 'quorate_policy_changed_timestamp_seconds{job="quorate",region="us-east",policy="new",version="7"}', values: "_x20 1200x50" }
      - { series: 'quorate_policy_changed_timestamp_seconds{job="quorate",region="us-east",policy="quota",version="7"}', values: "_x20 1200x50" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="new",result="allowed",reason="ok"}', values: "_x20 0+60x50" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="new",result="denied",reason="over_limit"}', values: "_x20 0+540x50" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="quota",result="allowed",reason="ok"}', values: "0+600x50 30060+60x19" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="quota",result="denied",reason="over_limit"}', values: "0x50 540+540x19" }
    alert_rule_test:
      - { alertname: QuorateDeniesAfterChange, eval_time: 19m, exp_alerts: [] }
      - alertname: QuorateDeniesAfterChange
        eval_time: 27m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, policy: new, version: "7" }
            exp_annotations:
              summary: "new denies 90% of its requests as over_limit since version 7 of the policies"
              description: "It denied few before. `quorate policies history 7` shows the change, and `quorate policies rollback` undoes it."
              runbook_url: "docs/runbooks.md#quoratedeniesafterchange"
      - alertname: QuorateDeniesAfterChange
        eval_time: 57m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, policy: new, version: "7" }
            exp_annotations:
              summary: "new denies 90% of its requests as over_limit since version 7 of the policies"
              description: "It denied few before. `quorate policies history 7` shows the change, and `quorate policies rollback` undoes it."
              runbook_url: "docs/runbooks.md#quoratedeniesafterchange"
          - exp_labels: { severity: page, job: quorate, policy: quota, version: "7" }
            exp_annotations:
              summary: "quota denies 90% of its requests as over_limit since version 7 of the policies"
              description: "It denied few before. `quorate policies history 7` shows the change, and `quorate policies rollback` undoes it."
              runbook_url: "docs/runbooks.md#quoratedeniesafterchange"

  - name: an unchanged policy denies once the one that replaced it is removed, at a restart
    interval: 1m
    input_series:
      - { series: 'quorate_policies_version{job="quorate",region="us-east"}', values: "6x16 stale _x2 7x30" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="anonymous",result="allowed",reason="ok"}', values: "0x16 stale _x2 0+60x30" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="anonymous",result="denied",reason="over_limit"}', values: "0x16 stale _x2 0+540x30" }
    alert_rule_test:
      - { alertname: QuorateDeniesAfterChange, eval_time: 19m, exp_alerts: [] }
      - alertname: QuorateDeniesAfterChange
        eval_time: 27m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, policy: anonymous, version: "7" }
            exp_annotations:
              summary: "anonymous denies 90% of its requests as over_limit since version 7 of the policies"
              description: "It denied few before. `quorate policies history 7` shows the change, and `quorate policies rollback` undoes it."
              runbook_url: "docs/runbooks.md#quoratedeniesafterchange"
      - alertname: QuorateDeniesAfterChange
        eval_time: 50m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, policy: anonymous, version: "7" }
            exp_annotations:
              summary: "anonymous denies 90% of its requests as over_limit since version 7 of the policies"
              description: "It denied few before. `quorate policies history 7` shows the change, and `quorate policies rollback` undoes it."
              runbook_url: "docs/runbooks.md#quoratedeniesafterchange"

  - name: no change is blamed for an attack before it or long after it, little traffic, a shadow or a lack of leases
    interval: 1m
    input_series:
      - { series: 'quorate_policies_version{job="quorate",region="us-east"}', values: "6x19 7x50" }
      - { series: 'quorate_policy_changed_timestamp_seconds{job="quorate",region="us-east",policy="logins",version="7"}', values: "_x20 1200x50" }
      - { series: 'quorate_policy_changed_timestamp_seconds{job="quorate",region="us-east",policy="tightened",version="7"}', values: "_x20 1200x50" }
      - { series: 'quorate_policy_changed_timestamp_seconds{job="quorate",region="us-east",policy="rare",version="7"}', values: "_x20 1200x50" }
      - { series: 'quorate_policy_changed_timestamp_seconds{job="quorate",region="us-east",policy="shadow",version="7"}', values: "_x20 1200x50" }
      - { series: 'quorate_policy_changed_timestamp_seconds{job="quorate",region="us-east",policy="pooled",version="7"}', values: "_x20 1200x50" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="logins",result="allowed",reason="ok"}', values: "0+60x70" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="logins",result="denied",reason="over_limit"}', values: "0+540x70" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="unchanged-logins",result="allowed",reason="ok"}', values: "0+60x70" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="unchanged-logins",result="denied",reason="over_limit"}', values: "0+540x70" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="tightened",result="allowed",reason="ok"}', values: "0+60x70" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="tightened",result="denied",reason="over_limit"}', values: "0x15 540+540x54" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="attacked-later",result="allowed",reason="ok"}', values: "0+60x70" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="attacked-later",result="denied",reason="over_limit"}', values: "0x35 540+540x34" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="rare",result="allowed",reason="ok"}', values: "0+3x70" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="rare",result="denied",reason="over_limit"}', values: "0x20 27+27x49" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="shadow",result="allowed",reason="ok"}', values: "0+60x70" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="shadow",result="allowed",reason="shadow"}', values: "0x20 540+540x49" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="pooled",result="allowed",reason="ok"}', values: "0+60x70" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="pooled",result="denied",reason="no_lease"}', values: "0x20 540+540x49" }
    alert_rule_test:
      - { alertname: QuorateDeniesAfterChange, eval_time: 21m, exp_alerts: [] }
      - { alertname: QuorateDeniesAfterChange, eval_time: 23m, exp_alerts: [] }
      - { alertname: QuorateDeniesAfterChange, eval_time: 27m, exp_alerts: [] }
      - { alertname: QuorateDeniesAfterChange, eval_time: 45m, exp_alerts: [] }
      - { alertname: QuorateDeniesAfterChange, eval_time: 70m, exp_alerts: [] }

  - name: the first policies of a cluster are no change
    interval: 1m
    input_series:
      - { series: 'quorate_policies_version{job="quorate",region="us-east"}', values: "0 1x10" }
      - { series: 'quorate_policy_changed_timestamp_seconds{job="quorate",region="us-east",policy="logins",version="1"}', values: "_ 60x10" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="logins",result="denied",reason="over_limit"}', values: "_ 0+540x10" }
    alert_rule_test:
      - { alertname: QuorateDeniesAfterChange, eval_time: 8m, exp_alerts: [] }

  - name: slow decisions; denials that waited are none
    interval: 5s
    input_series:
      - { series: 'quorate_decision_seconds_bucket{job="quorate",region="us-east",protocol="grpc",result="allowed",le="0.1"}', values: "0+90x240" }
      - { series: 'quorate_decision_seconds_bucket{job="quorate",region="us-east",protocol="grpc",result="allowed",le="0.25"}', values: "0+100x240" }
      - { series: 'quorate_decision_seconds_bucket{job="quorate",region="us-east",protocol="grpc",result="allowed",le="+Inf"}', values: "0+100x240" }
      - { series: 'quorate_decision_seconds_bucket{job="quorate",region="eu-west",protocol="grpc",result="allowed",le="0.1"}', values: "0+100x240" }
      - { series: 'quorate_decision_seconds_bucket{job="quorate",region="eu-west",protocol="grpc",result="allowed",le="0.25"}', values: "0+100x240" }
      - { series: 'quorate_decision_seconds_bucket{job="quorate",region="eu-west",protocol="grpc",result="allowed",le="+Inf"}', values: "0+100x240" }
      - { series: 'quorate_decision_seconds_bucket{job="quorate",region="eu-west",protocol="grpc",result="denied",le="0.1"}', values: "0+0x240" }
      - { series: 'quorate_decision_seconds_bucket{job="quorate",region="eu-west",protocol="grpc",result="denied",le="+Inf"}', values: "0+100x240" }
    alert_rule_test:
      - { alertname: QuorateSlow, eval_time: 9m, exp_alerts: [] }
      - alertname: QuorateSlow
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, region: us-east }
            exp_annotations:
              summary: "us-east: one request in a hundred waits longer than 235ms for a decision"
              description: "Envoy gives up after its filter's `timeout` and lets the request through, or denies it."
              runbook_url: "docs/runbooks.md#quorateslow"

  - name: descriptors that no policy matches
    interval: 5s
    input_series:
      - { series: 'quorate_unmatched_total{job="quorate",region="us-east",domain="api"}', values: "0+5x800" }
      - { series: 'quorate_decisions_total{job="quorate",region="us-east",policy="p",mode="strict",result="allowed",reason="ok"}', values: "0+10x800" }
      - { series: 'quorate_unmatched_total{job="quorate",region="eu-west",domain="api"}', values: "0+1x800" }
      - { series: 'quorate_decisions_total{job="quorate",region="eu-west",policy="p",mode="strict",result="allowed",reason="ok"}', values: "0+100x800" }
    alert_rule_test:
      - { alertname: QuorateUnmatched, eval_time: 29m, exp_alerts: [] }
      - alertname: QuorateUnmatched
        eval_time: 60m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, region: us-east, domain: api }
            exp_annotations:
              summary: "us-east: 1 descriptors a second of domain api match no policy"
              description: "They pass, unless `unmatched` in the region file is `deny`."
              runbook_url: "docs/runbooks.md#quorateunmatched"

  - name: a gap in usage
    interval: 1m
    input_series:
      - { series: 'quorate_usage_gap_timestamp_seconds{job="quorate",region="us-east"}', values: "0x10 650x100" }
    alert_rule_test:
      - { alertname: QuorateUsageGap, eval_time: 10m, exp_alerts: [] }
      - alertname: QuorateUsageGap
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate }
            exp_annotations:
              summary: "A region may have lost some usage"
              description: "Invoices may be short. `quorate usage` names the region and the time."
              runbook_url: "docs/runbooks.md#quorateusagegap"
      - { alertname: QuorateUsageGap, eval_time: 72m, exp_alerts: [] }

  - name: a silent replica, an empty folder, and a Redis that two installations want
    interval: 1m
    input_series:
      - { series: 'quorate_usage_open_gaps{job="quorate",region="us-east",instance="a:8081"}', values: "0x10 1x100" }
      - { series: 'quorate_installation_unconfirmed{job="quorate",region="us-east",instance="a:8081"}', values: "0x10 1x100" }
      - { series: 'quorate_redis_contested_timestamp_seconds{job="quorate",region="us-east",instance="a:8081"}', values: "0x10 650x100" }
    alert_rule_test:
      - { alertname: QuorateUsageGapOpen, eval_time: 14m, exp_alerts: [] }
      - alertname: QuorateUsageGapOpen
        eval_time: 17m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate }
            exp_annotations:
              summary: "A replica is silent, and may hold usage"
              description: "New rows of policies with `allow_and_count` are marked until it is back or its gap is ended. `quorate gaps list` names the region."
              runbook_url: "docs/runbooks.md#quorateusagegapopen"
      - { alertname: QuorateUnconfirmed, eval_time: 10m, exp_alerts: [] }
      - alertname: QuorateUnconfirmed
        eval_time: 13m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, region: us-east, instance: "a:8081" }
            exp_annotations:
              summary: "a:8081 has started with an empty data_dir, and cannot ask its Redis whether that is right"
              description: "It answers without the customers and usage that the region may have had."
              runbook_url: "docs/runbooks.md#quorateunconfirmed"
      - { alertname: QuorateRedisContested, eval_time: 72m, exp_alerts: [] }
      - alertname: QuorateRedisContested
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, region: us-east, instance: "a:8081" }
            exp_annotations:
              summary: "a:8081 has taken its Redis back from another installation"
              description: "Two installations have the same Redis. Keep this daemon, and stop the one that its log names."
              runbook_url: "docs/runbooks.md#quoraterediscontested"

  - name: usage that is dropped, or waits for a report
    interval: 1m
    input_series:
      - { series: 'quorate_usage_dropped_total{job="quorate",region="us-east"}', values: "0x10 7x100" }
      - { series: 'quorate_usage_backlog_seconds{job="quorate",region="us-east"}', values: "600x110" }
      - { series: 'quorate_usage_backlog_seconds{job="quorate",region="eu-west"}', values: "30x110" }
    alert_rule_test:
      - { alertname: QuorateUsageLost, eval_time: 10m, exp_alerts: [] }
      - alertname: QuorateUsageLost
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate }
            exp_annotations:
              summary: "Counts of usage were refused or dropped early"
              description: "Invoices will lack them. Export what is there."
              runbook_url: "docs/runbooks.md#quorateusagelost"
      - { alertname: QuorateUsageLags, eval_time: 14m, exp_alerts: [] }
      - alertname: QuorateUsageLags
        eval_time: 16m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, region: us-east }
            exp_annotations:
              summary: "us-east: counts of usage wait 10m 0s for a report"
              description: "Counts stay exact, but `used` is that much older, and windows become final later."
              runbook_url: "docs/runbooks.md#quorateusagelags"

  - name: a change of policies that a region does not acknowledge
    interval: 5s
    input_series:
      - { series: 'quorate_policies_version{job="quorate",region="us-east"}', values: "3x60 4x300" }
      - { series: 'quorate_policies_version{job="quorate",region="eu-west"}', values: "3x360" }
      - { series: 'quorate_policies_settled{job="quorate",region="us-east"}', values: "1x360" }
      - { series: 'quorate_policies_settled{job="quorate",region="eu-west"}', values: "1x360" }
    alert_rule_test:
      - { alertname: QuoratePoliciesUnsettled, eval_time: 14m, exp_alerts: [] }
      - alertname: QuoratePoliciesUnsettled
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate }
            exp_annotations:
              summary: "A change of policies of quorate has not settled"
              description: "A region has not acknowledged it, and may still use the old limits. No region's share of a limit grows until it has."
              runbook_url: "docs/runbooks.md#quoratepoliciesunsettled"

  - name: a change of policies that does not settle
    interval: 5s
    input_series:
      - { series: 'quorate_policies_version{job="quorate",region="us-east"}', values: "3x360" }
      - { series: 'quorate_policies_settled{job="quorate",region="us-east"}', values: "1x60 0x300" }
    alert_rule_test:
      - { alertname: QuoratePoliciesUnsettled, eval_time: 14m, exp_alerts: [] }
      - alertname: QuoratePoliciesUnsettled
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate }
            exp_annotations:
              summary: "A change of policies of quorate has not settled"
              description: "A region has not acknowledged it, and may still use the old limits. No region's share of a limit grows until it has."
              runbook_url: "docs/runbooks.md#quoratepoliciesunsettled"

  - name: an ERROR in a log
    interval: 5s
    input_series:
      - { series: 'quorate_log_events_total{job="quorate",region="us-east",level="error"}', values: "0x60 1x300" }
      - { series: 'quorate_log_events_total{job="quorate",region="eu-west",level="warn"}', values: "0+1x360" }
    alert_rule_test:
      - { alertname: QuorateLogsErrors, eval_time: 4m, exp_alerts: [] }
      - alertname: QuorateLogsErrors
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, region: us-east }
            exp_annotations:
              summary: "us-east has logged an ERROR"
              description: "ERROR means that a person must look."
              runbook_url: "docs/runbooks.md#quoratelogserrors"
      - { alertname: QuorateLogsErrors, eval_time: 20m, exp_alerts: [] }

  - name: open files
    interval: 5s
    input_series:
      - { series: 'process_open_fds{job="quorate",instance="a:8083"}', values: "100x60 900x120" }
      - { series: 'process_max_fds{job="quorate",instance="a:8083"}', values: "1000x180" }
      - { series: 'process_open_fds{job="other",instance="b"}', values: "999x180" }
      - { series: 'process_max_fds{job="other",instance="b"}', values: "1000x180" }
    alert_rule_test:
      - { alertname: QuorateFilesShort, eval_time: 4m, exp_alerts: [] }
      - alertname: QuorateFilesShort
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, instance: a:8083 }
            exp_annotations:
              summary: "a:8083 has 90% of its files open"
              description: "At the limit the daemon accepts no more connections."
              runbook_url: "docs/runbooks.md#quoratefilesshort"

  - name: a region has no quorum
    interval: 5s
    input_series:
      - { series: 'quorate_degraded{cause="quorum",job="quorate",region="us-east"}', values: "0x20 1x60" }
    alert_rule_test:
      - { alertname: QuorateNoQuorum, eval_time: 90s, exp_alerts: [] }
      - alertname: QuorateNoQuorum
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, region: us-east }
            exp_annotations:
              summary: "us-east has no quorum"
              description: "It gets no leases, so pooled limits follow their `on_partition`."
              runbook_url: "docs/runbooks.md#quoratenoquorum"

  - name: a region decides some limits without Redis
    interval: 5s
    input_series:
      - { series: 'quorate_degraded{cause="enforcement",job="quorate",region="us-east"}', values: "0x20 1x60" }
    alert_rule_test:
      - { alertname: QuorateNotEnforcing, eval_time: 90s, exp_alerts: [] }
      - alertname: QuorateNotEnforcing
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, region: us-east }
            exp_annotations:
              summary: "us-east decides some limits without Redis"
              description: "Calls to Redis fail, so `on_store_failure` decides, and by default denies. Shadow and unlimited policies deny nothing."
              runbook_url: "docs/runbooks.md#quoratenotenforcing"

  - name: a restored cluster denies until its quotas are given back
    interval: 5s
    input_series:
      - { series: 'quorate_degraded{cause="restore",job="quorate",region="us-east"}', values: "1x30 0x30" }
      - { series: 'quorate_degraded{cause="restore",job="quorate",region="eu-west"}', values: "1x30 0x30" }
    alert_rule_test:
      - { alertname: QuorateRestoreDenies, eval_time: 20s, exp_alerts: [] }
      - alertname: QuorateRestoreDenies
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate }
            exp_annotations:
              summary: "quorate denies requests within the limit after a restore"
              description: "The restore waits for a region, or quotas wait for `quorate withheld give-back`."
              runbook_url: "docs/runbooks.md#quoraterestoredenies"
      - { alertname: QuorateRestoreDenies, eval_time: 4m, exp_alerts: [] }

  - name: a clock steps back for 20 s, and later cluster time is ahead until it is set back
    interval: 5s
    input_series:
      - { series: 'quorate_degraded{cause="clock",job="quorate",region="us-east"}', values: "1x3 0x19 1x35 0x30" }
      - { series: 'quorate_clock_offset_seconds{job="quorate",region="us-east"}', values: "-7200x3 0x19 -7200x35 0x30" }
    alert_rule_test:
      - { alertname: QuorateTimeAhead, eval_time: 90s, exp_alerts: [] }
      - { alertname: QuorateClockOff, eval_time: 90s, exp_alerts: [] }
      - alertname: QuorateTimeAhead
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate }
            exp_annotations:
              summary: "the cluster time of quorate is far ahead of most wall clocks"
              description: "Usage may go to the wrong windows. If the clocks are right, run `quorate clock set-back`."
              runbook_url: "docs/runbooks.md#quoratetimeahead"
      - alertname: QuorateClockOff
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, region: us-east }
            exp_annotations:
              summary: "the wall clock of us-east is 2h 0m 0s from cluster time"
              description: "If most clocks stay ahead for `clock_hold`, windows follow them."
              runbook_url: "docs/runbooks.md#quorateclockoff"
      - { alertname: QuorateTimeAhead, eval_time: 6m, exp_alerts: [] }
      - { alertname: QuorateClockOff, eval_time: 6m, exp_alerts: [] }

  - name: a region fails open for five minutes
    interval: 5s
    input_series:
      - { series: 'quorate_degraded{cause="fail_open",job="quorate",region="us-east"}', values: "0x20 1x60 0x40" }
    alert_rule_test:
      - { alertname: QuorateFailsOpen, eval_time: 90s, exp_alerts: [] }
      - alertname: QuorateFailsOpen
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, region: us-east }
            exp_annotations:
              summary: "us-east has an order to fail open"
              description: "While it is cut off, even strict limits may be exceeded. `quorate fail-open --end` ends that."
              runbook_url: "docs/runbooks.md#quoratefailsopen"
      - { alertname: QuorateFailsOpen, eval_time: 9m, exp_alerts: [] }

  - name: a cap fills, and another has only a spike
    interval: 15s
    input_series:
      - { series: 'quorate_cap_used_ratio{cap="ledgers",job="quorate",region="us-east"}', values: "0.5x20 0.875x80" }
      - { series: 'quorate_cap_used_ratio{cap="new_buckets",job="quorate",region="us-east"}', values: "0x60 2x3 0x40" }
    alert_rule_test:
      - { alertname: QuorateNearCapacity, eval_time: 8m, exp_alerts: [] }
      - alertname: QuorateNearCapacity
        eval_time: 17m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, region: us-east, cap: ledgers }
            exp_annotations:
              summary: "us-east has used 87.5% of its cap on ledgers"
              description: "At the cap, names that are not registered customers get no new buckets, leases or rows of usage. The cap on customers refuses new registrations."
              runbook_url: "docs/runbooks.md#quoratenearcapacity"

  - name: a region has no room for more buckets
    interval: 5s
    input_series:
      - { series: 'quorate_degraded{cause="capacity",job="quorate",region="us-east"}', values: "0x20 1x60" }
    alert_rule_test:
      - { alertname: QuorateAtCapacity, eval_time: 90s, exp_alerts: [] }
      - alertname: QuorateAtCapacity
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, region: us-east }
            exp_annotations:
              summary: "us-east has no room for more buckets"
              description: "New tenants that are not registered are denied, or get no lease."
              runbook_url: "docs/runbooks.md#quorateatcapacity"

  - name: the leader stays slow, all along or with gaps
    interval: 15s
    input_series:
      - { series: 'quorate_degraded{cause="slow",job="quorate",region="us-east"}', values: "0x8 1x19 0x20" }
      - { series: 'quorate_degraded{cause="slow",job="quorate",region="eu-west"}', values: "0x8 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0x21" }
    alert_rule_test:
      - { alertname: QuorateLeasesLate, eval_time: 3m, exp_alerts: [] }
      - alertname: QuorateLeasesLate
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, region: us-east }
            exp_annotations:
              summary: "us-east keeps getting its leases too late"
              description: "Policies with `local` may exceed their limits, and other pooled ones may deny."
              runbook_url: "docs/runbooks.md#quorateleaseslate"
          - exp_labels: { severity: page, job: quorate, region: eu-west }
            exp_annotations:
              summary: "eu-west keeps getting its leases too late"
              description: "Policies with `local` may exceed their limits, and other pooled ones may deny."
              runbook_url: "docs/runbooks.md#quorateleaseslate"
      - { alertname: QuorateLeasesLate, eval_time: 9m, exp_alerts: [] }

  - name: a slow leader hands over, even one that a daemon meets at its start
    interval: 15s
    input_series:
      - { series: 'quorate_degraded{cause="slow",job="quorate",region="us-east"}', values: "0x8 1 1 0x20" }
      - { series: 'quorate_degraded{cause="slow",job="quorate",region="eu-west"}', values: "_x9 1 0x20" }
      - { series: 'quorate_degraded{cause="peer",job="quorate",region="us-east"}', values: "1x30" }
    alert_rule_test:
      - { alertname: QuorateLeasesLate, eval_time: 195s, exp_alerts: [] }
      - { alertname: QuorateLeasesLate, eval_time: 210s, exp_alerts: [] }
      - { alertname: QuorateLeasesLate, eval_time: 4m, exp_alerts: [] }

  - name: a region cannot write its data_dir
    interval: 5s
    input_series:
      - { series: 'quorate_degraded{cause="disk",job="quorate",region="us-east"}', values: "0x20 1x60" }
    alert_rule_test:
      - { alertname: QuorateDiskFails, eval_time: 90s, exp_alerts: [] }
      - alertname: QuorateDiskFails
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, region: us-east }
            exp_annotations:
              summary: "us-east cannot write its data_dir"
              description: "The disk is full, read-only or stalled. The region still decides with what it holds."
              runbook_url: "docs/runbooks.md#quoratediskfails"

  - name: a region has less than 256 MiB free under its data_dir
    interval: 5s
    input_series:
      - { series: 'quorate_data_dir_free_bytes{job="quorate",region="us-east"}', values: "900000000x20 200000000x100" }
    alert_rule_test:
      - { alertname: QuorateDiskFills, eval_time: 90s, exp_alerts: [] }
      - alertname: QuorateDiskFills
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, region: us-east }
            exp_annotations:
              summary: "us-east has less than 256 MiB free under its data_dir"
              description: "On a full disk the region gets no leases and cannot vote."
              runbook_url: "docs/runbooks.md#quoratediskfills"

  - name: the replicas do not hear their member
    interval: 5s
    input_series:
      - { series: 'quorate_member_silence_seconds{job="quorate",region="us-east"}', values: "1x20 5+5x100" }
      - { series: 'quorate_store_attached{job="quorate",region="us-east"}', values: "1x120" }
    alert_rule_test:
      - { alertname: QuorateMemberAway, eval_time: 105s, exp_alerts: [] }
      # After 20 s of silence, so before they stop.
      - alertname: QuorateMemberAway
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: page, job: quorate, region: us-east }
            exp_annotations:
              summary: "us-east: the replicas do not hear their member"
              description: "Pooled limits follow their `on_partition`, unless a standby takes over. On a Redis that can fail over, `on_store_failure` decides after 30 s, and by default denies."
              runbook_url: "docs/runbooks.md#quoratememberaway"

  - name: a member that restarts keeps its leases
    interval: 5s
    input_series:
      - { series: 'quorate_member_silence_seconds{job="quorate",region="us-east"}', values: "1x22 6 11 1x20" }
      - { series: 'quorate_store_attached{job="quorate",region="us-east"}', values: "1x50" }
    alert_rule_test:
      - { alertname: QuorateMemberAway, eval_time: 2m, exp_alerts: [] }

  - name: some replicas are not ready
    interval: 5s
    input_series:
      - { series: 'quorate_replicas{job="quorate",region="us-east"}', values: "3x120" }
      - { series: 'quorate_replicas_ready{job="quorate",region="us-east"}', values: "3x20 2x100" }
    alert_rule_test:
      - { alertname: QuorateReplicasNotReady, eval_time: 2m, exp_alerts: [] }
      - alertname: QuorateReplicasNotReady
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, region: us-east }
            exp_annotations:
              summary: "us-east: some replicas are not ready"
              description: "The other daemons carry their load. A sidecar's callers get `on_store_failure`."
              runbook_url: "docs/runbooks.md#quoratereplicasnotready"

  - name: a region cannot follow its gateway
    interval: 1m
    input_series:
      - { series: 'quorate_gateway_failing{job="quorate",region="us-east"}', values: "0x2 1x40" }
    alert_rule_test:
      - { alertname: QuorateGatewayFailing, eval_time: 6m, exp_alerts: [] }
      - alertname: QuorateGatewayFailing
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, region: us-east }
            exp_annotations:
              summary: "us-east cannot follow its gateway"
              description: "The last good limits stay in force, and changes do not arrive."
              runbook_url: "docs/runbooks.md#quorategatewayfailing"

  - name: a region's gateway differs from the limits in force
    interval: 1m
    input_series:
      - { series: 'quorate_gateway_differences{job="quorate",region="us-east"}', values: "0x2 1x40" }
    alert_rule_test:
      - { alertname: QuorateGatewaysDiffer, eval_time: 31m, exp_alerts: [] }
      - alertname: QuorateGatewaysDiffer
        eval_time: 35m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, region: us-east }
            exp_annotations:
              summary: "us-east: its gateway differs from the limits in force"
              description: "The latest change from any region's gateway applies in all regions."
              runbook_url: "docs/runbooks.md#quorategatewaysdiffer"

  - name: one quota withholds a tenth, and another next to nothing
    interval: 1m
    input_series:
      - { series: 'quorate_withheld_ratio{job="quorate",region="us-east",policy="plan"}', values: "_x2 0.1x20" }
      - { series: 'quorate_withheld_ratio{job="quorate",region="eu-west",policy="plan"}', values: "_x2 0.1x20" }
      - { series: 'quorate_withheld_ratio{job="quorate",region="us-east",policy="large"}', values: "0.001x22" }
    alert_rule_test:
      - { alertname: QuorateWithholds, eval_time: 6m, exp_alerts: [] }
      - alertname: QuorateWithholds
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, policy: plan }
            exp_annotations:
              summary: "plan: every caller lacks up to 10% of the quota"
              description: "It may have been spent before a data loss, a restore or a change. `quorate withheld give-back` returns it."
              runbook_url: "docs/runbooks.md#quoratewithholds"

  - name: some buckets of prepaid credit stay unbalanced, and those of a plan are mended
    interval: 1m
    input_series:
      - { series: 'quorate_withheld_buckets{job="quorate",region="us-east",policy="credit"}', values: "_x2 3x30" }
      - { series: 'quorate_withheld_buckets{job="quorate",region="eu-west",policy="credit"}', values: "_x2 3x30" }
      - { series: 'quorate_withheld_buckets{job="quorate",region="us-east",policy="plan"}', values: "_x2 900x12 stale" }
    alert_rule_test:
      - { alertname: QuorateUnbalanced, eval_time: 14m, exp_alerts: [] }
      - alertname: QuorateUnbalanced
        eval_time: 18m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, policy: credit }
            exp_annotations:
              summary: "credit: the books of 3 buckets do not balance"
              description: "Their balance is not their limit less their usage. `quorate audit` lists them."
              runbook_url: "docs/runbooks.md#quorateunbalanced"

  - name: a certificate has 14 days and ten minutes left
    interval: 1m
    input_series:
      - { series: 'quorate_certificate_expiry_timestamp_seconds{job="quorate",region="us-east",certificate="peer_tls.cert"}', values: "1210200x20" }
    alert_rule_test:
      - { alertname: QuorateCertificateEnds, eval_time: 5m, exp_alerts: [] }
      - alertname: QuorateCertificateEnds
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate, region: us-east, certificate: peer_tls.cert }
            exp_annotations:
              summary: "us-east: the certificate in peer_tls.cert ends within 14 days"
              description: "Connections that use it will fail from then on."
              runbook_url: "docs/runbooks.md#quoratecertificateends"

  - name: an upgrade stays unfinished
    interval: 4m
    input_series:
      - { series: 'quorate_upgrade_unfinished{job="quorate",region="us-east"}', values: "1x400" }
    alert_rule_test:
      - { alertname: QuorateUpgradeUnfinished, eval_time: 1h, exp_alerts: [] }
      - alertname: QuorateUpgradeUnfinished
        eval_time: 25h
        exp_alerts:
          - exp_labels: { severity: ticket, job: quorate }
            exp_annotations:
              summary: "The upgrade of quorate is not finished"
              description: "The cluster keeps to the previous release's features until `quorate upgrade finish`."
              runbook_url: "docs/runbooks.md#quorateupgradeunfinished"
