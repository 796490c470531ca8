# The alerts for distlog.  docs/operate/alerts.md says what to do about each.
# Targets with job="distlog" and the same labels `namespace` and `release` are the nodes of one cluster.  The Helm chart sets all three.
# Without the chart, give each cluster that one Prometheus scrapes its own `release`: docs/operate/monitoring.md.
# The nodes of data shards add the label `shard` to their metrics.  Shard 0 has no such label, and neither has `up`.
groups:
  - name: distlog
    rules:
      - alert: DistlogNodeDown
        expr: >-
          up{job="distlog"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} does not respond"
          runbook: docs/operate/alerts.md#distlognodedown
      - alert: DistlogMemberGone
        # For a member that is no longer a target, such as a pod that stays Pending.  `up` has no label for the member, so any target that is down explains the loss.
        expr: >-
          max by (job, namespace, release, shard, member) (distlog_member_connected) == 0 unless on (job, namespace, release, shard, member) label_replace(distlog_node_info, "member", "$1", "node_id", "(.*)") unless on (job, namespace, release) up{job="distlog"} == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "no node has a connection to {{ $labels.member }}, and Prometheus has no target for it"
          runbook: docs/operate/alerts.md#distlogmembergone
      - alert: DistlogNodeRestarts
        expr: >-
          changes(distlog_start_time_seconds[1h]) > 2
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in an hour"
          runbook: docs/operate/alerts.md#distlognoderestarts
      - alert: DistlogNotReady
        expr: >-
          distlog_ready == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} serves no clients"
          runbook: docs/operate/alerts.md#distlognotready
      - alert: DistlogNoLeader
        expr: >-
          max by (job, namespace, release, shard) (distlog_raft_is_leader) < 1 or (max by (job, namespace, release) (up{job="distlog"}) unless max by (job, namespace, release) (distlog_raft_is_leader{shard=""})) or (absent(distlog_raft_is_leader) unless on () up{job="distlog"})
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ with $labels.shard }}shard {{ . }}{{ else }}the cluster{{ end }} has no leader, so writes fail"
          runbook: docs/operate/alerts.md#distlognoleader
      - alert: DistlogMajorityAtRisk
        expr: >-
          sum by (job, namespace, release, shard) (distlog_ready * (distlog_raft_is_voter or distlog_ready * 0) * (1 - (distlog_storage_full or distlog_ready * 0))) < floor(max by (job, namespace, release, shard) (distlog_members{kind="voter"} > 2) / 2) + 2
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "the quorum is lost if one more node{{ with $labels.shard }} of shard {{ . }}{{ end }} fails"
          runbook: docs/operate/alerts.md#distlogmajorityatrisk
      - alert: DistlogLinkDown
        # Only members that answer Prometheus count: DistlogNodeDown reports the others.
        expr: >-
          (distlog_member_connected == 0 or increase(distlog_member_disconnections_total[5m]) > 4) and on (job, namespace, release, shard, member) label_replace(distlog_node_info, "member", "$1", "node_id", "(.*)")
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has no stable connection to {{ $labels.member }}, so a failover may fail"
          runbook: docs/operate/alerts.md#distloglinkdown
      - alert: DistlogTwoVoters
        expr: >-
          max by (job, namespace, release, shard) (distlog_members{kind="voter"} and on (job, namespace, release, instance) distlog_raft_is_leader == 1) == 2
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ with $labels.shard }}shard {{ . }}{{ else }}the cluster{{ end }} has two voters, so it cannot fail over"
          runbook: docs/operate/alerts.md#distlogtwovoters
      - alert: DistlogStorageFull
        expr: >-
          distlog_storage_full == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} refuses writes: its disk is full, or it cannot open files"
          runbook: docs/operate/alerts.md#distlogstoragefull
      - alert: DistlogDiskFillsUp
        # The second part sees steady growth.  Its 15 minutes and `for` outlast a bulk load of ten minutes, so it looks 20 minutes further ahead.
        # The third part sees growth that comes in bursts.  Both wait until the node has reported for their whole range.
        expr: >-
          distlog_disk_free_bytes < 4 * distlog_reserve_max_bytes or (max_over_time(predict_linear(distlog_disk_free_bytes[5m], 4 * 3600 + 20 * 60)[15m:1m]) < 0 and distlog_disk_free_bytes offset 15m) or (max_over_time(predict_linear(distlog_disk_free_bytes[1h], 4 * 3600 + 80 * 60)[75m:5m]) < 0 and distlog_disk_free_bytes offset 75m)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the disk of {{ $labels.instance }} is nearly full, or will be within four hours"
          runbook: docs/operate/alerts.md#distlogdiskfillsup
      - alert: DistlogJournalDiskFillsUp
        expr: >-
          distlog_journal_disk_free_bytes < 4 * distlog_reserve_max_bytes
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the journal disk of {{ $labels.instance }} is nearly full"
          runbook: docs/operate/alerts.md#distlogjournaldiskfillsup
      - alert: DistlogFollowerLags
        expr: >-
          distlog_raft_follower_lag_entries > 10000
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.follower }} is {{ $value }} entries behind"
          runbook: docs/operate/alerts.md#distlogfollowerlags
      - alert: DistlogGroupLagGrows
        # Each shard's leader reports the lag in its own partitions.  The sum leaves out a shard that reported nothing 30 minutes ago.
        # The groups of mirror topics read at the source.
        expr: >-
          sum by (job, namespace, release, group) (min by (job, namespace, release, shard, group) (min_over_time(distlog_group_lag_records[15m])) - max by (job, namespace, release, shard, group) (max_over_time(distlog_group_lag_records[15m] offset 30m))) > 1000 unless max by (job, namespace, release, group) (max_over_time(distlog_group_mirrored_lag_records[5m]))
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "consumer group {{ $labels.group }} has fallen {{ $value }} records further behind"
          runbook: docs/operate/alerts.md#distloggrouplaggrows
      - alert: DistlogGroupStalled
        expr: >-
          max by (job, namespace, release, group) (distlog_group_stalled_seconds) > 900
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "records have waited for {{ $value | humanizeDuration }}, and consumer group {{ $labels.group }} does not advance"
          runbook: docs/operate/alerts.md#distloggroupstalled
      - alert: DistlogGroupLostRecords
        # The group "*" stands for all groups without a series.
        expr: >-
          max by (job, namespace, release, group) (distlog_group_lost_records and distlog_group_loss_age_seconds < 900)
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} records were deleted before consumer group {{ $labels.group }} committed them"
          runbook: docs/operate/alerts.md#distloggrouplostrecords
      - alert: DistlogLeaderChanges
        expr: >-
          increase(distlog_raft_leader_changes_total[15m]) > 5
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "the leader changes often"
          runbook: docs/operate/alerts.md#distlogleaderchanges
      - alert: DistlogCorruption
        expr: >-
          distlog_damaged_segments > 0
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} corrupt segments"
          runbook: docs/operate/alerts.md#distlogcorruption
      - alert: DistlogCompactionLags
        expr: >-
          distlog_compaction_backlog_age_seconds > 3600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "a partition has waited more than an hour for compaction on {{ $labels.instance }}"
          runbook: docs/operate/alerts.md#distlogcompactionlags
      - alert: DistlogArchiveStalled
        expr: >-
          distlog_archive_stalled_seconds > 600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "no segment has been uploaded to the object store for ten minutes on {{ $labels.instance }}"
          runbook: docs/operate/alerts.md#distlogarchivestalled
      - alert: DistlogArchiveUnreadable
        expr: >-
          rate(distlog_archive_read_failures_total[2m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot read archived records"
          runbook: docs/operate/alerts.md#distlogarchiveunreadable
      - alert: DistlogHistoryLost
        # A new leader reports 0 until it has listed the store, so this looks back.
        expr: >-
          max by (job, namespace, release, shard) (max_over_time(distlog_archive_missing_segments[5m])) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "the object store of {{ $labels.job }} has lost {{ $value }} archived segments"
          runbook: docs/operate/alerts.md#distloghistorylost
      - alert: DistlogClusterCopied
        # A new leader reports 0 until it has read the heartbeats, so this looks back.
        expr: >-
          max by (job, namespace, release, shard) (max_over_time(distlog_archive_cluster_copies[5m])) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} shares its id and its object store with another cluster"
          runbook: docs/operate/alerts.md#distlogclustercopied
      - alert: DistlogArchiveHeartbeatFails
        expr: >-
          distlog_archive_heartbeat_overdue_seconds > 180
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot renew its heartbeat in the object store"
          runbook: docs/operate/alerts.md#distlogarchiveheartbeatfails
      - alert: DistlogBackupOld
        # A node forgets its backups when it restarts, so this looks back.
        expr: >-
          time() - max by (job, namespace, release, shard) (max_over_time(distlog_backup_timestamp_seconds[14d]) != 0) > 26 * 3600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the newest backup of {{ $labels.job }} is more than 26 hours old"
          runbook: docs/operate/alerts.md#distlogbackupold
      - alert: DistlogMirrorBehind
        # One alert covers all topics, because one command usually copies them all.
        expr: >-
          time() - min by (job, namespace, release) (distlog_mirror_synced_timestamp_seconds) > 30 * 60
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "a mirror topic of {{ $labels.job }} was last caught up more than 30 minutes ago"
          runbook: docs/operate/alerts.md#distlogmirrorbehind
      - alert: DistlogSyncHangs
        expr: >-
          max_over_time(distlog_sync_wait_seconds[1m]) > 5
        labels:
          severity: critical
        annotations:
          summary: "a sync of the {{ $labels.disk }} of {{ $labels.instance }} has waited for more than 5 s"
          runbook: docs/operate/alerts.md#distlogsynchangs
      - alert: DistlogSlowSync
        expr: >-
          histogram_quantile(0.99, rate(distlog_journal_sync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "fsyncs of {{ $labels.instance }} take {{ $value }} s"
          runbook: docs/operate/alerts.md#distlogslowsync
      - alert: DistlogLoopStalls
        expr: >-
          rate(distlog_loop_stalls_total[5m]) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "the event loop of {{ $labels.instance }} is blocked"
          runbook: docs/operate/alerts.md#distlogloopstalls
      - alert: DistlogClockWrong
        expr: >-
          abs(distlog_clock_skew_seconds) > 3600
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "the clock of {{ $labels.instance }} is off by {{ $value | humanizeDuration }}"
          runbook: docs/operate/alerts.md#distlogclockwrong
      - alert: DistlogTransactionOld
        expr: >-
          max by (job, namespace, release, shard) (distlog_transaction_oldest_age_seconds and distlog_raft_is_leader == 1) > 600
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "an open transaction has blocked consumers for {{ $value | humanizeDuration }}"
          runbook: docs/operate/alerts.md#distlogtransactionold
      - alert: DistlogNewDeadLetters
        expr: >-
          sum by (job, namespace, release, shard) (increase(distlog_queue_events_total{event="dead_letter"}[10m])) > 0
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "jobs were rejected or have exhausted their retries, and are now dead letters"
          runbook: docs/operate/alerts.md#distlognewdeadletters
      - alert: DistlogDeadLetterFails
        expr: >-
          distlog_queues_failing_dead_letters > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "a queue cannot write its dead letters"
          runbook: docs/operate/alerts.md#distlogdeadletterfails
      - alert: DistlogQueueTableFull
        expr: >-
          distlog_queue_table_fill_ratio >= 0.9
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "a queue is near its limit of retried, delayed or blocked jobs"
          runbook: docs/operate/alerts.md#distlogqueuetablefull
      - alert: DistlogJobsLost
        expr: >-
          sum by (job, namespace, release, shard) (increase(distlog_queue_events_total{event="lost"}[10m])) > 0
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "unfinished jobs were removed from their topic"
          runbook: docs/operate/alerts.md#distlogjobslost
      - alert: DistlogQueueBacklogOld
        # A paused queue has a day, unless a retention can delete its jobs.
        expr: >-
          max by (job, namespace, release, group) (distlog_queue_oldest_age_seconds > 86400 or (distlog_queue_oldest_age_seconds > 900 unless (distlog_queue_paused == 1 and distlog_queue_has_retention == 0)))
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "a job of the queue {{ $labels.group }} has been due for more than 15 minutes"
          runbook: docs/operate/alerts.md#distlogqueuebacklogold
      - alert: DistlogInternalErrors
        expr: >-
          sum by (job, namespace, release, instance, method) (increase(distlog_calls_total{code=~"INTERNAL|DATA_LOSS"}[10m])) > 0
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.method }} fails on {{ $labels.instance }}"
          runbook: docs/operate/alerts.md#distloginternalerrors
      - alert: DistlogOverloaded
        expr: >-
          label_replace(distlog_proposals_bytes / distlog_proposals_max_bytes > 0.8, "queue", "writes", "", "") or label_replace(distlog_calls_running / distlog_calls_max > 0.8, "queue", "calls", "", "") or label_replace(distlog_tails_open / distlog_tails_max > 0.8, "queue", "tails", "", "") or label_replace(distlog_unread_bytes / distlog_unread_max_bytes > 0.8, "queue", "unread", "", "") or label_replace(distlog_inbox_bytes / distlog_inbox_max_bytes > 0.8, "queue", "inbox", "", "")
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the queue `{{ $labels.queue }}` of {{ $labels.instance }} is nearly full"
          runbook: docs/operate/alerts.md#distlogoverloaded
      - alert: DistlogLimitNear
        expr: >-
          max by (job, namespace, release, shard, limit) (distlog_limit_fill_ratio) > 0.8
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "the cluster is at {{ $value | humanizePercentage }} of its limit of {{ $labels.limit }}"
          runbook: docs/operate/alerts.md#distloglimitnear
      - alert: DistlogJournalFull
        expr: >-
          distlog_journal_size_bytes / distlog_journal_max_size_bytes > 0.95
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "the journal of {{ $labels.instance }} is at its limit"
          runbook: docs/operate/alerts.md#distlogjournalfull
      - alert: DistlogCertificateExpires
        expr: >-
          distlog_certificate_warning_timestamp_seconds <= time()
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "the certificate of {{ $labels.instance }}, or of a CA that it trusts, expires soon"
          runbook: docs/operate/alerts.md#distlogcertificateexpires
      - alert: DistlogCertificateExpired
        # Prometheus cannot scrape a node with an expired certificate, so this looks back.
        expr: >-
          max by (job, namespace, release, shard, instance) (last_over_time(distlog_certificate_expiry_timestamp_seconds[7d])) < time() and on (job, namespace, release, instance) up
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "the certificate of {{ $labels.instance }} has expired, so new connections fail"
          runbook: docs/operate/alerts.md#distlogcertificateexpired
      - alert: DistlogNamesWithheld
        # A new node withholds the names until it knows the ACLs.
        expr: >-
          distlog_names_withheld == 1 and distlog_ready == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} withholds the metrics of topics and groups from Prometheus"
          runbook: docs/operate/alerts.md#distlognameswithheld
      - alert: DistlogLoggedErrors
        expr: >-
          sum by (job, namespace, release, instance) (increase(distlog_log_messages_total{level=~"error|critical"}[10m])) > 0
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has logged errors"
          runbook: docs/operate/alerts.md#distlogloggederrors
      - alert: DistlogNamesInConflict
        expr: >-
          distlog_discovery_conflicts > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "two nodes have the same node id"
          runbook: docs/operate/alerts.md#distlognamesinconflict
      - alert: DistlogTwoClusters
        expr: >-
          count by (job, namespace, release, shard) (count by (job, namespace, release, shard, cluster_id) (distlog_node_info{cluster_id!=""})) > 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "the nodes belong to different clusters"
          runbook: docs/operate/alerts.md#distlogtwoclusters
      - alert: DistlogShardSilent
        expr: >-
          max by (job, namespace, release, shard) (distlog_shard_silent) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "shard {{ $labels.shard }} has not contacted the controller (shard 0)"
          runbook: docs/operate/alerts.md#distlogshardsilent
      - alert: DistlogShardRightsBehind
        expr: >-
          max by (job, namespace, release, shard) (distlog_shard_rights_behind) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "a change of users or ACLs has not reached shard {{ $labels.shard }}"
          runbook: docs/operate/alerts.md#distlogshardrightsbehind
      - alert: DistlogShardNotObeying
        expr: >-
          max by (job, namespace, release, shard) (distlog_shard_obeying) == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "shard {{ $labels.shard }} does not apply the controller's metadata"
          runbook: docs/operate/alerts.md#distlogshardnotobeying
      - alert: DistlogShardNotAccepted
        expr: >-
          max by (job, namespace, release, shard) (distlog_shard_accepted) == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "shard {{ or $labels.shard 0 }} is not registered as a part of the cluster"
          runbook: docs/operate/alerts.md#distlogshardnotaccepted
      - alert: DistlogShardListFull
        expr: >-
          max by (job, namespace, release, shard) (distlog_shard_list_full) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "the metadata log of shard {{ $labels.shard }} is full"
          runbook: docs/operate/alerts.md#distlogshardlistfull
      - alert: DistlogMoveStuck
        expr: >-
          max by (job, namespace, release) (distlog_move_stuck) == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "a partition move is stuck"
          runbook: docs/operate/alerts.md#distlogmovestuck
