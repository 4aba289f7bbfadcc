# Alerts for Quorate. Each has a section in docs/runbooks.md. `runbook_url` is relative to the repository, so
# prefix it with the address of your copy.
#
# Use one scrape job per cluster, because cluster-wide rules group by `job`. Severity `page` is urgent, and
# `ticket` can wait for the morning. The unit tests are in alerts_test.yaml.
groups:
  - name: quorate-promise
    rules:
      - alert: QuoratePromiseBroken
        # Covers an hour, so that a restart does not erase the evidence.
        expr: max by (job, region, check) (max_over_time(quorate_promise_breaches_total[1h])) > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.region }} found that a limit can be exceeded (check {{ $labels.check }}, {{ $value }} times)"
          description: The daemon's own check found that more may be admitted than a limit allows. This is a bug or damaged data, never load.
          runbook_url: docs/runbooks.md#quoratepromisebroken
      - alert: QuorateOvercommitted
        expr: |
          max by (job, region, policy, of) (quorate_pool_committed_ratio) > 1
            and on (job, region) max by (job, region) (min_over_time(quorate_policies_settled[2m])) == 1
        for: 15s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.policy }}: regions may hold {{ $value | humanizePercentage }} of a limit's {{ $labels.of }}, seen by {{ $labels.region }}"
          description: Reserves and leases of one bucket come to more than its whole limit, and no change of policies is under way.
          runbook_url: docs/runbooks.md#quorateovercommitted
      - alert: QuorateOveradmitted
        # Compares the hottest buckets' admissions in all regions, less refunds, with each bucket's own bound.
        # `increase` would extrapolate a burst within the limit. The 10% margin covers counts that arrive late. The largest
        # recent bound applies, in case a limit was lowered.
        expr: |
          sum by (job, policy, bucket) (
            quorate_hot_bucket_tokens_total{result="admitted"} - min_over_time(quorate_hot_bucket_tokens_total{result="admitted"}[1m])
          )
            - sum by (job, policy, bucket) (quorate_hot_bucket_refunded_tokens_total - min_over_time(quorate_hot_bucket_refunded_tokens_total[1m]))
            > 1.1 * max by (job, policy, bucket) (max_over_time(quorate_hot_bucket_bound_tokens[5m]))
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.policy }}: all regions together admitted {{ $value | humanize }} tokens of one bucket in a minute, more than its bound"
          description: A reset can cause this, and so can a setting that serves through faults. `quorate bucket show --policy {{ $labels.policy }} {{ $labels.bucket }}` explains the bucket.
          runbook_url: docs/runbooks.md#quorateoveradmitted

  - name: quorate-regions
    rules:
      - alert: QuorateDown
        expr: up{job=~".*quorate.*"} == 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: The daemon's admin listener cannot be scraped. If the daemon is down, its callers get decisions only if they can ask another.
          runbook_url: docs/runbooks.md#quoratedown
      - alert: QuorateNotReady
        # The member, or half of the region's daemons.
        expr: |
          min by (job, region) (quorate_ready unless on (job, instance) quorate_replica == 1) == 0
            or avg by (job, region) (quorate_ready) <= 0.5
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.region }} is not ready"
          description: Its member or at least half of its daemons are not ready, and may deny requests within the limit. `/readyz` says why.
          runbook_url: docs/runbooks.md#quoratenotready
      - alert: QuorateNoQuorum
        expr: max by (job, region) (quorate_degraded{cause="quorum"}) == 1
        for: 15s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.region }} has no quorum"
          description: It gets no leases, so pooled limits follow their `on_partition`.
          runbook_url: docs/runbooks.md#quoratenoquorum
      - alert: QuorateReplicasNotReady
        expr: |
          max by (job, region) (quorate_replicas - quorate_replicas_ready) > 0
            or count by (job, region) (quorate_ready == 0 and on (job, instance) quorate_replica == 1)
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.region }}: some replicas are not ready"
          description: The other daemons carry their load. A sidecar's callers get `on_store_failure`.
          runbook_url: docs/runbooks.md#quoratereplicasnotready
      - alert: QuorateNoLeader
        expr: sum by (job) (quorate_raft_leader) == 0
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "No region leads the pool of {{ $labels.job }}"
          description: No region gets leases, so pooled limits follow their `on_partition`. By default, recent tenants keep up to half of a rate, a sliding limit or a short quota for an hour. New tenants, longer quotas and permits soon have only the reserve.
          runbook_url: docs/runbooks.md#quoratenoleader
      - alert: QuorateCutOff
        expr: max by (job, region) (quorate_peer_reachable) == 0
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.region }} reaches no other region"
          description: It gets no leases, so pooled limits follow their `on_partition`. By default, recent tenants keep up to half of a rate, a sliding limit or a short quota for an hour. New tenants, longer quotas and permits soon have only the reserve.
          runbook_url: docs/runbooks.md#quoratecutoff
      - alert: QuoratePeerUnreachable
        expr: min by (job, region, peer) (quorate_peer_reachable) == 0
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.region }} does not reach {{ $labels.peer }}"
          description: The peer's member is down, or the link to it is, in at least one direction.
          runbook_url: docs/runbooks.md#quoratepeerunreachable
      - alert: QuorateLeasesLate
        # A leader that stalls now and then raises the cause with gaps. One that hands over does so too briefly.
        expr: max by (job, region) (avg_over_time(quorate_degraded{cause="slow"}[2m])) > 0.3
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.region }} keeps getting its leases too late"
          description: Policies with `local` may exceed their limits, and other pooled ones may deny.
          runbook_url: docs/runbooks.md#quorateleaseslate
      - alert: QuorateLeaderFlaps
        expr: max by (job) (increase(quorate_raft_leader_changes_total[15m])) > 4
        labels: { severity: ticket }
        annotations:
          summary: "The leader of {{ $labels.job }} has changed {{ $value | humanize }} times in 15 minutes"
          description: Each election pauses leasing for seconds.
          runbook_url: docs/runbooks.md#quorateleaderflaps
      - alert: QuorateFarApart
        # The default of `cluster.rtt_max`. Adjust it to match yours.
        expr: max by (job, region, peer) (quorate_peer_rtt_seconds) > 0.25
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.region }} is {{ $value | humanizeDuration }} from {{ $labels.peer }}"
          description: Longer than `cluster.rtt_max`, from which Raft's timeouts follow.
          runbook_url: docs/runbooks.md#quoratefarapart
      - alert: QuorateBehind
        expr: max by (job, region) (quorate_raft_apply_lag_entries) > 1000
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.region }} has {{ $value }} entries of the log to apply"
          description: Its leases and policies lag behind the other regions'.
          runbook_url: docs/runbooks.md#quoratebehind

  - name: quorate-member
    interval: 2s
    rules:
      - alert: QuorateMemberAway
        # The default `liveness` is 12 s. With scrapes up to 15 s apart, this fires before the replicas give up Redis.
        expr: min by (job, region) (quorate_member_silence_seconds > 0 and on (job, instance) quorate_store_attached == 1) > 12
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.region }}: the replicas do not hear their member"
          description: Pooled limits follow their `on_partition`, unless a standby takes over. On a Redis that can fail over, `on_store_failure` decides after 30 s, and by default denies.
          runbook_url: docs/runbooks.md#quoratememberaway

  - name: quorate-store
    rules:
      - alert: QuorateStoreDetached
        # The member, or half of the region's daemons.
        expr: |
          min by (job, region) (quorate_store_attached unless on (job, instance) quorate_replica == 1) == 0
            or avg by (job, region) (quorate_store_attached) <= 0.5
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.region }} has no Redis"
          description: Its member or at least half of its daemons decide by `on_store_failure`, which by default denies. Shadow and unlimited policies deny nothing.
          runbook_url: docs/runbooks.md#quoratestoredetached
      - alert: QuorateStoreErrors
        expr: |
          sum by (job, region) (rate(quorate_store_errors_total[5m]))
            / sum by (job, region) (rate(quorate_decision_seconds_count[5m])) > 0.01
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.region }}: {{ $value | humanizePercentage }} of the requests get no answer from Redis"
          description: Calls time out, or their connections break. `on_store_failure` decides those requests, and by default denies them.
          runbook_url: docs/runbooks.md#quoratestoreerrors
      - alert: QuorateStoreSlow
        expr: histogram_quantile(0.99, sum by (job, region, le) (rate(quorate_store_call_seconds_bucket{operation="take"}[5m]))) > 0.01
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.region }}: one call to Redis in a hundred takes longer than {{ $value | humanizeDuration }}"
          description: Near `store.redis.timeout` decisions begin to fail.
          runbook_url: docs/runbooks.md#quoratestoreslow
      - alert: QuorateStoreLostData
        # The second line catches a loss that a starting daemon counts before its first scrape.
        expr: |
          max by (job, region) (increase(quorate_store_data_losses_total[15m])) > 0
            or max by (job, region) (quorate_store_data_losses_total and on (job, instance) time() - process_start_time_seconds < 15 * 60) > 0
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.region }}: Redis has lost its data"
          description: The region's part of each limit counts as spent, so requests within the limit may be denied. The member's log has the cause.
          runbook_url: docs/runbooks.md#quoratestorelostdata
      - alert: QuorateUnconfirmed
        expr: max by (job, region, instance) (quorate_installation_unconfirmed) == 1
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} has started with an empty data_dir, and cannot ask its Redis whether that is right"
          description: It answers without the customers and usage that the region may have had.
          runbook_url: docs/runbooks.md#quorateunconfirmed
      - alert: QuorateRedisContested
        expr: abs(time() - max by (job, region, instance) (quorate_redis_contested_timestamp_seconds > 0)) < 3600
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} has taken its Redis back from another installation"
          description: Two installations have the same Redis. Keep this daemon, and stop the one that its log names.
          runbook_url: docs/runbooks.md#quoraterediscontested
      - alert: QuorateRedisEvicts
        expr: max by (job, region) (increase(quorate_redis_evicted_keys_total[15m])) > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.region }}: Redis evicts keys"
          description: Each eviction counts as data loss, so requests within the limit may be denied.
          runbook_url: docs/runbooks.md#quorateredisevicts
      - alert: QuorateRedisFills
        expr: |
          max by (job, region) (quorate_redis_memory_bytes) / max by (job, region) (quorate_redis_memory_max_bytes > 0) > 0.8
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.region }}: Redis has filled {{ $value | humanizePercentage }} of its memory"
          description: A full Redis refuses every charge, so `on_store_failure` decides.
          runbook_url: docs/runbooks.md#quorateredisfills

  - name: quorate-decisions
    rules:
      - alert: QuorateNotEnforcing
        expr: max by (job, region) (quorate_degraded{cause="enforcement"}) == 1
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.region }} decides some limits without Redis"
          description: Calls to Redis fail, so `on_store_failure` decides, and by default denies. Shadow and unlimited policies deny nothing.
          runbook_url: docs/runbooks.md#quoratenotenforcing
      - alert: QuorateFailsOpen
        expr: max by (job, region) (quorate_degraded{cause="fail_open"}) == 1
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.region }} has an order to fail open"
          description: While it is cut off, even strict limits may be exceeded. `quorate fail-open --end` ends that.
          runbook_url: docs/runbooks.md#quoratefailsopen
      - alert: QuorateNearCapacity
        # A daemon keeps `tracked_buckets` at 75% by itself.
        expr: max by (job, region, cap) (avg_over_time(quorate_cap_used_ratio[5m])) > 0.8
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.region }} has used {{ $value | humanizePercentage }} of its cap on {{ $labels.cap }}"
          description: At the cap, names that are not registered customers get no new buckets, leases or rows of usage. The cap on customers refuses new registrations.
          runbook_url: docs/runbooks.md#quoratenearcapacity
      - alert: QuorateAtCapacity
        expr: max by (job, region) (quorate_degraded{cause="capacity"}) == 1
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.region }} has no room for more buckets"
          description: New tenants that are not registered are denied, or get no lease.
          runbook_url: docs/runbooks.md#quorateatcapacity
      - alert: QuorateRestoreDenies
        expr: max by (job) (quorate_degraded{cause="restore"}) == 1
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.job }} denies requests within the limit after a restore"
          description: The restore waits for a region, or quotas wait for `quorate withheld give-back`.
          runbook_url: docs/runbooks.md#quoraterestoredenies
      - alert: QuorateTimeAhead
        expr: max by (job) (quorate_degraded{cause="clock"}) == 1
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "the cluster time of {{ $labels.job }} is far ahead of most wall clocks"
          description: Usage may go to the wrong windows. If the clocks are right, run `quorate clock set-back`.
          runbook_url: docs/runbooks.md#quoratetimeahead
      - alert: QuorateClockOff
        expr: max by (job, region) (abs(quorate_clock_offset_seconds)) > 60
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "the wall clock of {{ $labels.region }} is {{ $value | humanizeDuration }} from cluster time"
          description: If most clocks stay ahead for `clock_hold`, windows follow them.
          runbook_url: docs/runbooks.md#quorateclockoff
      - alert: QuorateWithholds
        expr: max by (job, policy) (quorate_withheld_ratio) >= 0.01
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.policy }}: every caller lacks up to {{ $value | humanizePercentage }} of the quota"
          description: It may have been spent before a data loss, a restore or a change. `quorate withheld give-back` returns it.
          runbook_url: docs/runbooks.md#quoratewithholds
      - alert: QuorateUnbalanced
        # The metric changes once in each pass over the usage, which takes 13 minutes for a million rows.
        expr: max by (job, policy) (quorate_withheld_buckets) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.policy }}: the books of {{ $value }} buckets do not balance"
          description: Their balance is not their limit less their usage. `quorate audit` lists them.
          runbook_url: docs/runbooks.md#quorateunbalanced
      - alert: QuorateFallbacks
        expr: sum by (job, region, policy, action) (rate(quorate_fallbacks_total[2m])) > 0
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.policy }}: {{ $labels.region }} decides without its Redis ({{ $labels.action }}, {{ $value | humanize }}/s)"
          description: The policy's `on_store_failure` decides.
          runbook_url: docs/runbooks.md#quoratefallbacks
      - alert: QuorateDeniesForLackOfLease
        expr: |
          sum by (job, region, policy) (rate(quorate_decisions_total{reason="no_lease"}[5m]))
            / sum by (job, region, policy) (rate(quorate_decisions_total[5m])) > 0.05
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.policy }}: {{ $labels.region }} denies {{ $value | humanizePercentage }} because no lease arrived in time"
          description: Callers are denied although the limit as a whole may not be used up.
          runbook_url: docs/runbooks.md#quoratedeniesforlackoflease
      - alert: QuorateDeniesAfterChange
        # A policy denies over half of its requests, and over one a second. `version` is the first of these that exists:
        # 1. that of the running alert, which therefore lasts as long as the denials;
        # 2. one that added or changed the policy in the last hour, except the cluster's first;
        # 3. any of the last ten minutes, which may have removed a policy that replaced this one.
        # A version does not count if the policy denied over a quarter just before it.
        expr: |
          (
            (sum by (job, policy) (rate(quorate_decisions_total{reason="over_limit"}[5m])) > 1)
              / sum by (job, policy) (rate(quorate_decisions_total[5m])) > 0.5
          ) * on (job, policy) group_left (version) group by (job, policy, version) (topk by (job, policy) (1,
            ALERTS{alertname="QuorateDeniesAfterChange"}
            or on (job, policy) max_over_time((
              quorate_policy_changed_timestamp_seconds{version!="1"}
                and abs(time() - quorate_policy_changed_timestamp_seconds) < 120
                unless on (job, policy)
                  (sum by (job, policy) (rate(quorate_decisions_total{reason="over_limit"}[5m] offset 2m)) > 0.1)
                    / sum by (job, policy) (rate(quorate_decisions_total[5m] offset 2m)) > 0.25
            )[1h:1m])
            or on (job, policy) max_over_time((
              time() * group by (job, policy) (quorate_decisions_total{reason="over_limit"})
                * on (job) group_left (version) count_values by (job) ("version",
                  max by (job) (quorate_policies_version) > max by (job) (max_over_time(quorate_policies_version[10m] offset 2m) > 0)
                )
                unless on (job, policy)
                  (sum by (job, policy) (rate(quorate_decisions_total{reason="over_limit"}[5m] offset 2m)) > 0.1)
                    / sum by (job, policy) (rate(quorate_decisions_total[5m] offset 2m)) > 0.25
            )[10m:1m])
          ))
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.policy }} denies {{ $value | humanizePercentage }} of its requests as over_limit since version {{ $labels.version }} of the policies"
          description: It denied few before. `quorate policies history {{ $labels.version }}` shows the change, and `quorate policies rollback` undoes it.
          runbook_url: docs/runbooks.md#quoratedeniesafterchange
      - alert: QuorateSlow
        expr: histogram_quantile(0.99, sum by (job, region, le) (rate(quorate_decision_seconds_bucket{result="allowed"}[5m]))) > 0.1
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.region }}: one request in a hundred waits longer than {{ $value | humanizeDuration }} for a decision"
          description: Envoy gives up after its filter's `timeout` and lets the request through, or denies it.
          runbook_url: docs/runbooks.md#quorateslow
      - alert: QuorateUnmatched
        expr: |
          sum by (job, region, domain) (rate(quorate_unmatched_total[15m]))
            > on (job, region) group_left () 0.1 * (
              sum by (job, region) (rate(quorate_decisions_total[15m])) or 0 * max by (job, region) (quorate_ready)
            )
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.region }}: {{ $value | humanize }} descriptors a second of domain {{ $labels.domain }} match no policy"
          description: They pass, unless `unmatched` in the region file is `deny`.
          runbook_url: docs/runbooks.md#quorateunmatched
      - alert: QuorateUsageLost
        expr: max by (job) (increase(quorate_usage_dropped_total[1h])) > 0
        labels: { severity: page }
        annotations:
          summary: Counts of usage were refused or dropped early
          description: Invoices will lack them. Export what is there.
          runbook_url: docs/runbooks.md#quorateusagelost
      - alert: QuorateUsageGap
        expr: abs(time() - max by (job) (quorate_usage_gap_timestamp_seconds > 0)) < 3600
        labels: { severity: ticket }
        annotations:
          summary: A region may have lost some usage
          description: Invoices may be short. `quorate usage` names the region and the time.
          runbook_url: docs/runbooks.md#quorateusagegap
      - alert: QuorateUsageGapOpen
        expr: max by (job) (quorate_usage_open_gaps) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: A replica is silent, and may hold usage
          description: New rows of policies with `allow_and_count` are marked until it is back or its gap is ended. `quorate gaps list` names the region.
          runbook_url: docs/runbooks.md#quorateusagegapopen
      - alert: QuorateUsageLags
        expr: max by (job, region) (quorate_usage_backlog_seconds) > 300
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.region }}: counts of usage wait {{ $value | humanizeDuration }} for a report"
          description: Counts stay exact, but `used` is that much older, and windows become final later.
          runbook_url: docs/runbooks.md#quorateusagelags
      - alert: QuorateGatewayFailing
        expr: max by (job, region) (quorate_gateway_failing) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.region }} cannot follow its gateway"
          description: The last good limits stay in force, and changes do not arrive.
          runbook_url: docs/runbooks.md#quorategatewayfailing

      - alert: QuorateGatewaysDiffer
        expr: max by (job, region) (quorate_gateway_differences) > 0
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.region }}: its gateway differs from the limits in force"
          description: The latest change from any region's gateway applies in all regions.
          runbook_url: docs/runbooks.md#quorategatewaysdiffer

      - alert: QuoratePoliciesUnsettled
        expr: |
          max by (job) (quorate_policies_version) > min by (job) (quorate_policies_version unless on (job, instance) quorate_replica == 1)
            or min by (job) (quorate_policies_settled) == 0
            or max by (job) (quorate_degraded{cause="change"}) == 1
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "A change of policies of {{ $labels.job }} has not settled"
          description: A region has not acknowledged it, and may still use the old limits. No region's share of a limit grows until it has.
          runbook_url: docs/runbooks.md#quoratepoliciesunsettled

  - name: quorate-process
    rules:
      - alert: QuorateLogsErrors
        expr: max by (job, region) (increase(quorate_log_events_total{level="error"}[10m])) > 0
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.region }} has logged an ERROR"
          description: ERROR means that a person must look.
          runbook_url: docs/runbooks.md#quoratelogserrors
      - alert: QuorateCertificateEnds
        expr: min by (job, region, certificate) (quorate_certificate_expiry_timestamp_seconds) - time() < 14 * 86400
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.region }}: the certificate in {{ $labels.certificate }} ends within 14 days"
          description: Connections that use it will fail from then on.
          runbook_url: docs/runbooks.md#quoratecertificateends
      - alert: QuorateUpgradeUnfinished
        expr: max by (job) (quorate_upgrade_unfinished) == 1
        for: 1d
        labels: { severity: ticket }
        annotations:
          summary: "The upgrade of {{ $labels.job }} is not finished"
          description: The cluster keeps to the previous release's features until `quorate upgrade finish`.
          runbook_url: docs/runbooks.md#quorateupgradeunfinished
      - alert: QuorateDiskFails
        expr: max by (job, region) (quorate_degraded{cause="disk"}) == 1
        for: 15s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.region }} cannot write its data_dir"
          description: The disk is full, read-only or stalled. The region still decides with what it holds.
          runbook_url: docs/runbooks.md#quoratediskfails
      - alert: QuorateDiskFills
        expr: min by (job, region) (quorate_data_dir_free_bytes) < 256 * 1024 * 1024
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.region }} has less than 256 MiB free under its data_dir"
          description: On a full disk the region gets no leases and cannot vote.
          runbook_url: docs/runbooks.md#quoratediskfills
      - alert: QuorateFilesShort
        expr: max by (job, instance) (process_open_fds{job=~".*quorate.*"} / process_max_fds{job=~".*quorate.*"}) > 0.8
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its files open"
          description: At the limit the daemon accepts no more connections.
          runbook_url: docs/runbooks.md#quoratefilesshort
