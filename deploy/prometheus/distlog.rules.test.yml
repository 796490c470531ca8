# Unit tests of the rules: promtool test rules deploy/prometheus/distlog.rules.test.yml
rule_files:
  - distlog.rules.yml
evaluation_interval: 30s
tests:
  - name: NodeDown
    interval: 1m
    input_series:
      - {series: 'up{job="distlog", instance="n1"}', values: '1 0x10'}
    alert_rule_test:
      - eval_time: 3m
        alertname: DistlogNodeDown
        exp_alerts:
          - exp_labels:
              severity: critical
              job: distlog
              instance: n1
            exp_annotations:
              summary: "n1 does not respond"
              runbook: docs/operate/alerts.md#distlognodedown
  - name: MemberGone
    interval: 1m
    input_series:
      - {series: 'distlog_member_connected{job="distlog", instance="n1", member="n5"}', values: '0x30'}
      - {series: 'distlog_member_connected{job="distlog", instance="n1", member="n4"}', values: '0x30'}
      - {series: 'distlog_node_info{job="distlog", instance="n4", node_id="n4"}', values: '1x30'}
      - {series: 'up{job="distlog", instance="n5"}', values: '0x14 stale'}
    alert_rule_test:
      - eval_time: 14m
        alertname: DistlogMemberGone
      - eval_time: 27m
        alertname: DistlogMemberGone
        exp_alerts:
          - exp_labels: {severity: warning, job: distlog, member: n5}
            exp_annotations:
              summary: "no node has a connection to n5, and Prometheus has no target for it"
              runbook: docs/operate/alerts.md#distlogmembergone
  - name: NodeRestarts
    interval: 1m
    input_series:
      - {series: 'distlog_start_time_seconds{job="distlog", instance="n1"}', values: '0+60x3'}
    alert_rule_test:
      - eval_time: 3m
        alertname: DistlogNodeRestarts
        exp_alerts:
          - exp_labels: {severity: warning, job: distlog, instance: n1}
            exp_annotations:
              summary: "n1 has restarted 3 times in an hour"
              runbook: docs/operate/alerts.md#distlognoderestarts
  - name: NotReady
    interval: 1m
    input_series:
      - {series: 'distlog_ready{job="distlog", instance="n1"}', values: '0x10'}
    alert_rule_test:
      - eval_time: 3m
        alertname: DistlogNotReady
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
              instance: n1
            exp_annotations:
              summary: "n1 serves no clients"
              runbook: docs/operate/alerts.md#distlognotready
  - name: NoLeader
    interval: 1m
    input_series:
      - {series: 'distlog_raft_is_leader{job="distlog", instance="n1"}', values: '1 0x10'}
      - {series: 'distlog_raft_is_leader{job="distlog", instance="n2"}', values: '0x11'}
    alert_rule_test:
      - eval_time: 3m
        alertname: DistlogNoLeader
        exp_alerts:
          - exp_labels:
              severity: critical
              job: distlog
            exp_annotations:
              summary: "the cluster has no leader, so writes fail"
              runbook: docs/operate/alerts.md#distlognoleader
  - name: MajorityAtRisk
    interval: 1m
    input_series:
      - {series: 'distlog_ready{job="distlog", instance="n1"}', values: '1x10'}
      - {series: 'distlog_ready{job="distlog", instance="n2"}', values: '1x10'}
      - {series: 'distlog_ready{job="distlog", instance="n3"}', values: '0x10'}
      - {series: 'distlog_raft_is_voter{job="distlog", instance="n1"}', values: '1x10'}
      - {series: 'distlog_raft_is_voter{job="distlog", instance="n2"}', values: '1x10'}
      - {series: 'distlog_raft_is_voter{job="distlog", instance="n3"}', values: '1x10'}
      - {series: 'distlog_members{job="distlog", instance="n1", kind="voter"}', values: '3x10'}
    alert_rule_test:
      - eval_time: 4m
        alertname: DistlogMajorityAtRisk
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
            exp_annotations:
              summary: "the quorum is lost if one more node fails"
              runbook: docs/operate/alerts.md#distlogmajorityatrisk
  - name: MajorityAtRisk, because a ready node refuses writes
    interval: 1m
    input_series:
      - {series: 'distlog_ready{job="distlog", instance="n1"}', values: '1x10'}
      - {series: 'distlog_ready{job="distlog", instance="n2"}', values: '1x10'}
      - {series: 'distlog_ready{job="distlog", instance="n3"}', values: '1x10'}
      - {series: 'distlog_storage_full{job="distlog", instance="n1"}', values: '0x10'}
      - {series: 'distlog_storage_full{job="distlog", instance="n3"}', values: '0x2 1x8'}
      - {series: 'distlog_raft_is_voter{job="distlog", instance="n1"}', values: '1x10'}
      - {series: 'distlog_raft_is_voter{job="distlog", instance="n2"}', values: '1x10'}
      - {series: 'distlog_raft_is_voter{job="distlog", instance="n3"}', values: '1x10'}
      - {series: 'distlog_members{job="distlog", instance="n1", kind="voter"}', values: '3x10'}
    alert_rule_test:
      - eval_time: 2m
        alertname: DistlogMajorityAtRisk
      - eval_time: 6m
        alertname: DistlogMajorityAtRisk
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
            exp_annotations:
              summary: "the quorum is lost if one more node fails"
              runbook: docs/operate/alerts.md#distlogmajorityatrisk
  - name: MajorityAtRisk, because a ready spare has no vote
    interval: 1m
    input_series:
      - {series: 'distlog_ready{job="distlog", instance="n1"}', values: '1x10'}
      - {series: 'distlog_raft_is_voter{job="distlog", instance="n1"}', values: '1x10'}
      - {series: 'distlog_ready{job="distlog", instance="n2"}', values: '1x10'}
      - {series: 'distlog_raft_is_voter{job="distlog", instance="n2"}', values: '1x10'}
      - {series: 'distlog_ready{job="distlog", instance="n4"}', values: '1x10'}
      - {series: 'distlog_raft_is_voter{job="distlog", instance="n4"}', values: '0x10'}
      - {series: 'distlog_members{job="distlog", instance="n1", kind="voter"}', values: '3x10'}
    alert_rule_test:
      - eval_time: 4m
        alertname: DistlogMajorityAtRisk
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
            exp_annotations:
              summary: "the quorum is lost if one more node fails"
              runbook: docs/operate/alerts.md#distlogmajorityatrisk
  - name: LinkDown
    interval: 1m
    input_series:
      - {series: 'distlog_member_connected{job="distlog", instance="n1", member="n2"}', values: '0x6'}
      - {series: 'distlog_member_connected{job="distlog", instance="n1", member="dead"}', values: '0x6'}
      - {series: 'distlog_node_info{job="distlog", instance="n2", node_id="n2"}', values: '1x6'}
    alert_rule_test:
      - eval_time: 6m
        alertname: DistlogLinkDown
        exp_alerts:
          - exp_labels: {severity: warning, job: distlog, instance: n1, member: n2}
            exp_annotations:
              summary: "n1 has no stable connection to n2, so a failover may fail"
              runbook: docs/operate/alerts.md#distloglinkdown
  - name: TwoVoters
    interval: 1m
    input_series:
      - {series: 'distlog_members{job="distlog", instance="n1", kind="voter"}', values: '2x16'}
      - {series: 'distlog_raft_is_leader{job="distlog", instance="n1"}', values: '1x16'}
    alert_rule_test:
      - eval_time: 16m
        alertname: DistlogTwoVoters
        exp_alerts:
          - exp_labels: {severity: warning, job: distlog}
            exp_annotations:
              summary: "the cluster has two voters, so it cannot fail over"
              runbook: docs/operate/alerts.md#distlogtwovoters
  - name: StorageFull
    interval: 1m
    input_series:
      - {series: 'distlog_storage_full{job="distlog", instance="n1"}', values: '1x10'}
    alert_rule_test:
      - eval_time: 2m
        alertname: DistlogStorageFull
        exp_alerts:
          - exp_labels:
              severity: critical
              job: distlog
              instance: n1
            exp_annotations:
              summary: "n1 refuses writes: its disk is full, or it cannot open files"
              runbook: docs/operate/alerts.md#distlogstoragefull
  - name: DiskFillsUp
    interval: 1m
    input_series:
      - {series: 'distlog_disk_free_bytes{job="distlog", instance="n1"}', values: '100x20'}
      - {series: 'distlog_reserve_max_bytes{job="distlog", instance="n1"}', values: '64x20'}
    alert_rule_test:
      - eval_time: 6m
        alertname: DistlogDiskFillsUp
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
              instance: n1
            exp_annotations:
              summary: "the disk of n1 is nearly full, or will be within four hours"
              runbook: docs/operate/alerts.md#distlogdiskfillsup
  - name: JournalDiskFillsUp
    interval: 1m
    input_series:
      - {series: 'distlog_journal_disk_free_bytes{job="distlog", instance="n1"}', values: '100x20'}
      - {series: 'distlog_reserve_max_bytes{job="distlog", instance="n1"}', values: '64x20'}
      - {series: 'distlog_reserve_max_bytes{job="distlog", instance="n2"}', values: '64x20'}
    alert_rule_test:
      - eval_time: 6m
        alertname: DistlogJournalDiskFillsUp
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
              instance: n1
            exp_annotations:
              summary: "the journal disk of n1 is nearly full"
              runbook: docs/operate/alerts.md#distlogjournaldiskfillsup
  - name: FollowerLags
    interval: 1m
    input_series:
      - {series: 'distlog_raft_follower_lag_entries{job="distlog", instance="n1", follower="n2"}', values: '20000x20'}
    alert_rule_test:
      - eval_time: 6m
        alertname: DistlogFollowerLags
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
              instance: n1
              follower: n2
            exp_annotations:
              summary: "n2 is 20000 entries behind"
              runbook: docs/operate/alerts.md#distlogfollowerlags
  - name: GroupLagGrows
    interval: 1m
    input_series:
      - {series: 'distlog_group_lag_records{job="distlog", instance="n1", group="workers"}', values: '0+100x80'}
      - {series: 'distlog_group_lag_records{job="distlog", instance="n1", group="bursts"}', values: '0 9000 100 9000 0x10 9000 0x30 9000 0x35'}
    alert_rule_test:
      - eval_time: 30m
        alertname: DistlogGroupLagGrows
      - eval_time: 60m
        alertname: DistlogGroupLagGrows
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
              group: workers
            exp_annotations:
              summary: "consumer group workers has fallen 1500 records further behind"
              runbook: docs/operate/alerts.md#distloggrouplaggrows
  - name: GroupStalled
    interval: 1m
    input_series:
      - {series: 'distlog_group_stalled_seconds{job="distlog", instance="n1", group="g"}', values: '1020+60x3'}
    alert_rule_test:
      - eval_time: 3m
        alertname: DistlogGroupStalled
        exp_alerts:
          - exp_labels: {severity: warning, job: distlog, group: g}
            exp_annotations:
              summary: "records have waited for 20m 0s, and consumer group g does not advance"
              runbook: docs/operate/alerts.md#distloggroupstalled
  - name: GroupLostRecords
    interval: 1m
    input_series:
      - {series: 'distlog_group_lost_records{job="distlog", instance="n1", group="g"}', values: '7'}
      - {series: 'distlog_group_loss_age_seconds{job="distlog", instance="n1", group="g"}', values: '0'}
    alert_rule_test:
      - eval_time: 0m
        alertname: DistlogGroupLostRecords
        exp_alerts:
          - exp_labels: {severity: critical, job: distlog, group: g}
            exp_annotations:
              summary: "7 records were deleted before consumer group g committed them"
              runbook: docs/operate/alerts.md#distloggrouplostrecords
  - name: LeaderChanges
    interval: 1m
    input_series:
      - {series: 'distlog_raft_leader_changes_total{job="distlog", instance="n1"}', values: '0+1x20'}
    alert_rule_test:
      - eval_time: 15m
        alertname: DistlogLeaderChanges
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
              instance: n1
            exp_annotations:
              summary: "the leader changes often"
              runbook: docs/operate/alerts.md#distlogleaderchanges
  - name: Corruption
    interval: 1m
    input_series:
      - {series: 'distlog_damaged_segments{job="distlog", instance="n1"}', values: '2x10'}
    alert_rule_test:
      - eval_time: 1m
        alertname: DistlogCorruption
        exp_alerts:
          - exp_labels:
              severity: critical
              job: distlog
              instance: n1
            exp_annotations:
              summary: "n1 has 2 corrupt segments"
              runbook: docs/operate/alerts.md#distlogcorruption
  - name: CompactionLags
    interval: 1m
    input_series:
      - {series: 'distlog_compaction_backlog_age_seconds{job="distlog", instance="n1"}', values: '0+60x80'}
    alert_rule_test:
      - eval_time: 60m
        alertname: DistlogCompactionLags
      - eval_time: 70m
        alertname: DistlogCompactionLags
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
              instance: n1
            exp_annotations:
              summary: "a partition has waited more than an hour for compaction on n1"
              runbook: docs/operate/alerts.md#distlogcompactionlags
  - name: ArchiveStalled
    interval: 1m
    input_series:
      - {series: 'distlog_archive_stalled_seconds{job="distlog", instance="n1"}', values: '0+60x30'}
    alert_rule_test:
      - eval_time: 10m
        alertname: DistlogArchiveStalled
      - eval_time: 20m
        alertname: DistlogArchiveStalled
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
              instance: n1
            exp_annotations:
              summary: "no segment has been uploaded to the object store for ten minutes on n1"
              runbook: docs/operate/alerts.md#distlogarchivestalled
  - name: ArchiveUnreadable
    interval: 1m
    input_series:
      - {series: 'distlog_archive_read_failures_total{job="distlog", instance="n1"}', values: '0+5x30'}
    alert_rule_test:
      - eval_time: 3m
        alertname: DistlogArchiveUnreadable
      - eval_time: 20m
        alertname: DistlogArchiveUnreadable
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
              instance: n1
            exp_annotations:
              summary: "n1 cannot read archived records"
              runbook: docs/operate/alerts.md#distlogarchiveunreadable
  - name: HistoryLost
    interval: 1m
    input_series:
      # n2 takes the lead after ten minutes, and needs two more to list the store.
      - {series: 'distlog_archive_missing_segments{job="distlog", instance="n1"}', values: '0x4 3x5 0x19'}
      - {series: 'distlog_archive_missing_segments{job="distlog", instance="n2"}', values: '0x12 3x5 0x11'}
    alert_rule_test:
      - eval_time: 4m
        alertname: DistlogHistoryLost
      - eval_time: 12m
        alertname: DistlogHistoryLost
        exp_alerts:
          - exp_labels:
              severity: critical
              job: distlog
            exp_annotations:
              summary: "the object store of distlog has lost 3 archived segments"
              runbook: docs/operate/alerts.md#distloghistorylost
      - eval_time: 25m
        alertname: DistlogHistoryLost
  - name: ClusterCopied
    interval: 1m
    input_series:
      # n2 takes the lead after ten minutes, and needs three more to find the copy.
      - {series: 'distlog_archive_cluster_copies{job="distlog", instance="n1"}', values: '0x4 1x5 0x19'}
      - {series: 'distlog_archive_cluster_copies{job="distlog", instance="n2"}', values: '0x13 1x4 0x11'}
    alert_rule_test:
      - eval_time: 4m
        alertname: DistlogClusterCopied
      - eval_time: 13m
        alertname: DistlogClusterCopied
        exp_alerts:
          - exp_labels:
              severity: critical
              job: distlog
            exp_annotations:
              summary: "distlog shares its id and its object store with another cluster"
              runbook: docs/operate/alerts.md#distlogclustercopied
      - eval_time: 25m
        alertname: DistlogClusterCopied
  - name: ArchiveHeartbeatFails
    interval: 1m
    input_series:
      # Two heartbeats fail, and later six.
      - {series: 'distlog_archive_heartbeat_overdue_seconds{job="distlog", instance="n1"}', values: '0 60 120 0 0+60x6 0x3'}
    alert_rule_test:
      - eval_time: 3m
        alertname: DistlogArchiveHeartbeatFails
      - eval_time: 9m
        alertname: DistlogArchiveHeartbeatFails
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
              instance: n1
            exp_annotations:
              summary: "n1 cannot renew its heartbeat in the object store"
              runbook: docs/operate/alerts.md#distlogarchiveheartbeatfails
      - eval_time: 12m
        alertname: DistlogArchiveHeartbeatFails
  - name: BackupOld
    interval: 1m
    input_series:
      # The test begins at time 0, almost 26 hours after the backup.  n1 then stops, and the other cluster never had one.
      - {series: 'distlog_backup_timestamp_seconds{job="distlog", instance="n1"}', values: '-93000x2 stale'}
      - {series: 'distlog_backup_timestamp_seconds{job="other", instance="m1"}', values: '0x36'}
    alert_rule_test:
      - eval_time: 12m
        alertname: DistlogBackupOld
      - eval_time: 20m
        alertname: DistlogBackupOld
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
            exp_annotations:
              summary: "the newest backup of distlog is more than 26 hours old"
              runbook: docs/operate/alerts.md#distlogbackupold
  - name: MirrorBehind
    interval: 1m
    input_series:
      # Two topics stop at time 0, and are promoted after 40 minutes.  The third is healthy.
      - {series: 'distlog_mirror_synced_timestamp_seconds{job="distlog", instance="n1", topic="a"}', values: '0x40 stale'}
      - {series: 'distlog_mirror_synced_timestamp_seconds{job="distlog", instance="n1", topic="*"}', values: '0x40 stale'}
      - {series: 'distlog_mirror_synced_timestamp_seconds{job="distlog", instance="n1", topic="b"}', values: '0x9 600x9 1200x9 1800x9 2400x9'}
    alert_rule_test:
      - eval_time: 30m
        alertname: DistlogMirrorBehind
      - eval_time: 33m
        alertname: DistlogMirrorBehind
        exp_alerts:
          - exp_labels: {severity: warning, job: distlog}
            exp_annotations:
              summary: "a mirror topic of distlog was last caught up more than 30 minutes ago"
              runbook: docs/operate/alerts.md#distlogmirrorbehind
      - eval_time: 42m
        alertname: DistlogMirrorBehind
  - name: SyncHangs
    interval: 1m
    input_series:
      - {series: 'distlog_sync_wait_seconds{job="distlog", instance="n1", disk="journal"}', values: '0 0 8 68'}
      - {series: 'distlog_sync_wait_seconds{job="distlog", instance="n1", disk="data"}', values: '0 3 4 0'}
    alert_rule_test:
      - eval_time: 2m
        alertname: DistlogSyncHangs
        exp_alerts:
          - exp_labels:
              severity: critical
              job: distlog
              instance: n1
              disk: journal
            exp_annotations:
              summary: "a sync of the journal of n1 has waited for more than 5 s"
              runbook: docs/operate/alerts.md#distlogsynchangs
  - name: SlowSync
    interval: 1m
    input_series:
      - {series: 'distlog_journal_sync_duration_seconds_bucket{job="distlog", instance="n1", le="0.1"}', values: '0x30'}
      - {series: 'distlog_journal_sync_duration_seconds_bucket{job="distlog", instance="n1", le="0.25"}', values: '0+100x30'}
      - {series: 'distlog_journal_sync_duration_seconds_bucket{job="distlog", instance="n1", le="+Inf"}', values: '0+100x30'}
    alert_rule_test:
      - eval_time: 20m
        alertname: DistlogSlowSync
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
              instance: n1
            exp_annotations:
              summary: "fsyncs of n1 take 0.2485 s"
              runbook: docs/operate/alerts.md#distlogslowsync
  - name: LoopStalls
    interval: 1m
    input_series:
      - {series: 'distlog_loop_stalls_total{job="distlog", instance="n1"}', values: '0+120x30'}
    alert_rule_test:
      - eval_time: 20m
        alertname: DistlogLoopStalls
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
              instance: n1
            exp_annotations:
              summary: "the event loop of n1 is blocked"
              runbook: docs/operate/alerts.md#distlogloopstalls
  - name: ClockWrong
    interval: 1m
    input_series:
      - {series: 'distlog_clock_skew_seconds{job="distlog", instance="n1"}', values: '0x4 -86400x10'}
      - {series: 'distlog_clock_skew_seconds{job="distlog", instance="n2"}', values: '3x15'}
    alert_rule_test:
      - eval_time: 5m
        alertname: DistlogClockWrong
        exp_alerts:
          - exp_labels:
              severity: critical
              job: distlog
              instance: n1
            exp_annotations:
              summary: "the clock of n1 is off by 1d 0h 0m 0s"
              runbook: docs/operate/alerts.md#distlogclockwrong
  - name: TransactionOld
    interval: 1m
    input_series:
      - {series: 'distlog_transaction_oldest_age_seconds{job="distlog", instance="n1"}', values: '0+60x15'}
      - {series: 'distlog_raft_is_leader{job="distlog", instance="n1"}', values: '1x15'}
      - {series: 'distlog_transaction_oldest_age_seconds{job="distlog", instance="n2"}', values: '9000x15'}
      - {series: 'distlog_raft_is_leader{job="distlog", instance="n2"}', values: '0x15'}
    alert_rule_test:
      - eval_time: 9m
        alertname: DistlogTransactionOld
      - eval_time: 11m
        alertname: DistlogTransactionOld
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
            exp_annotations:
              summary: "an open transaction has blocked consumers for 11m 0s"
              runbook: docs/operate/alerts.md#distlogtransactionold
  - name: NewDeadLetters
    interval: 1m
    input_series:
      - {series: 'distlog_queue_events_total{job="distlog", instance="n1", event="dead_letter"}', values: '2x7 3x20'}
    alert_rule_test:
      - eval_time: 4m
        alertname: DistlogNewDeadLetters
      - eval_time: 10m
        alertname: DistlogNewDeadLetters
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
            exp_annotations:
              summary: "jobs were rejected or have exhausted their retries, and are now dead letters"
              runbook: docs/operate/alerts.md#distlognewdeadletters
  - name: DeadLetterFails
    interval: 1m
    input_series:
      - {series: 'distlog_queues_failing_dead_letters{job="distlog", instance="n1"}', values: '0x4 1x20'}
    alert_rule_test:
      - eval_time: 4m
        alertname: DistlogDeadLetterFails
      - eval_time: 10m
        alertname: DistlogDeadLetterFails
        exp_alerts:
          - exp_labels:
              severity: critical
              job: distlog
              instance: n1
            exp_annotations:
              summary: "a queue cannot write its dead letters"
              runbook: docs/operate/alerts.md#distlogdeadletterfails
  - name: QueueTableFull
    interval: 1m
    input_series:
      - {series: 'distlog_queue_table_fill_ratio{job="distlog", instance="n1"}', values: '0.5x4 1x20'}
    alert_rule_test:
      - eval_time: 4m
        alertname: DistlogQueueTableFull
      - eval_time: 10m
        alertname: DistlogQueueTableFull
        exp_alerts:
          - exp_labels:
              severity: critical
              job: distlog
              instance: n1
            exp_annotations:
              summary: "a queue is near its limit of retried, delayed or blocked jobs"
              runbook: docs/operate/alerts.md#distlogqueuetablefull
  - name: JobsLost
    interval: 1m
    input_series:
      - {series: 'distlog_queue_events_total{job="distlog", instance="n1", event="lost"}', values: '0x7 3x20'}
    alert_rule_test:
      - eval_time: 4m
        alertname: DistlogJobsLost
      - eval_time: 10m
        alertname: DistlogJobsLost
        exp_alerts:
          - exp_labels:
              severity: critical
              job: distlog
            exp_annotations:
              summary: "unfinished jobs were removed from their topic"
              runbook: docs/operate/alerts.md#distlogjobslost
  - name: QueueBacklogOld
    interval: 1m
    input_series:
      - {series: 'distlog_queue_oldest_age_seconds{job="distlog", instance="n1", group="mail"}', values: '60x4 1000x20'}
    alert_rule_test:
      - eval_time: 4m
        alertname: DistlogQueueBacklogOld
      - eval_time: 10m
        alertname: DistlogQueueBacklogOld
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
              group: mail
            exp_annotations:
              summary: "a job of the queue mail has been due for more than 15 minutes"
              runbook: docs/operate/alerts.md#distlogqueuebacklogold
  - name: QueueBacklogOld while paused
    interval: 1m
    input_series:
      - {series: 'distlog_queue_oldest_age_seconds{job="distlog", instance="n1", group="safe"}', values: '1000x10'}
      - {series: 'distlog_queue_paused{job="distlog", instance="n1", group="safe"}', values: '1x10'}
      - {series: 'distlog_queue_has_retention{job="distlog", instance="n1", group="safe"}', values: '0x10'}
      - {series: 'distlog_queue_oldest_age_seconds{job="distlog", instance="n1", group="expiring"}', values: '1000x10'}
      - {series: 'distlog_queue_paused{job="distlog", instance="n1", group="expiring"}', values: '1x10'}
      - {series: 'distlog_queue_has_retention{job="distlog", instance="n1", group="expiring"}', values: '1x10'}
      - {series: 'distlog_queue_oldest_age_seconds{job="distlog", instance="n1", group="forgotten"}', values: '90000x10'}
      - {series: 'distlog_queue_paused{job="distlog", instance="n1", group="forgotten"}', values: '1x10'}
      - {series: 'distlog_queue_has_retention{job="distlog", instance="n1", group="forgotten"}', values: '0x10'}
    alert_rule_test:
      - eval_time: 5m
        alertname: DistlogQueueBacklogOld
        exp_alerts:
          - exp_labels: {severity: warning, job: distlog, group: expiring}
            exp_annotations:
              summary: "a job of the queue expiring has been due for more than 15 minutes"
              runbook: docs/operate/alerts.md#distlogqueuebacklogold
          - exp_labels: {severity: warning, job: distlog, group: forgotten}
            exp_annotations:
              summary: "a job of the queue forgotten has been due for more than 15 minutes"
              runbook: docs/operate/alerts.md#distlogqueuebacklogold
  - name: InternalErrors
    interval: 1m
    input_series:
      - {series: 'distlog_calls_total{job="distlog", instance="n1", method="log.v1.Log.Produce", code="INTERNAL"}', values: '0x5 1x10'}
      - {series: 'distlog_calls_total{job="distlog", instance="n1", method="log.v1.Log.Consume", code="OK"}', values: '0+5x20'}
    alert_rule_test:
      - eval_time: 7m
        alertname: DistlogInternalErrors
        exp_alerts:
          - exp_labels:
              severity: critical
              job: distlog
              instance: n1
              method: log.v1.Log.Produce
            exp_annotations:
              summary: "log.v1.Log.Produce fails on n1"
              runbook: docs/operate/alerts.md#distloginternalerrors
  - name: Overloaded
    interval: 1m
    input_series:
      - {series: 'distlog_proposals_bytes{job="distlog", instance="n1"}', values: '90x20'}
      - {series: 'distlog_proposals_max_bytes{job="distlog", instance="n1"}', values: '100x20'}
    alert_rule_test:
      - eval_time: 6m
        alertname: DistlogOverloaded
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
              instance: n1
              queue: writes
            exp_annotations:
              summary: "the queue `writes` of n1 is nearly full"
              runbook: docs/operate/alerts.md#distlogoverloaded
  - name: LimitNear
    interval: 1m
    input_series:
      - {series: 'distlog_limit_fill_ratio{job="distlog", instance="n1", limit="partitions"}', values: '0.9'}
    alert_rule_test:
      - eval_time: 0m
        alertname: DistlogLimitNear
        exp_alerts:
          - exp_labels: {severity: warning, job: distlog, limit: partitions}
            exp_annotations:
              summary: "the cluster is at 90% of its limit of partitions"
              runbook: docs/operate/alerts.md#distloglimitnear
  - name: JournalFull
    interval: 1m
    input_series:
      - {series: 'distlog_journal_size_bytes{job="distlog", instance="n1"}', values: '99x20'}
      - {series: 'distlog_journal_max_size_bytes{job="distlog", instance="n1"}', values: '100x20'}
    alert_rule_test:
      - eval_time: 11m
        alertname: DistlogJournalFull
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
              instance: n1
            exp_annotations:
              summary: "the journal of n1 is at its limit"
              runbook: docs/operate/alerts.md#distlogjournalfull
  - name: CertificateExpires
    interval: 1m
    input_series:
      - {series: 'distlog_certificate_warning_timestamp_seconds{job="distlog", instance="n1"}', values: '30x10'}
      - {series: 'distlog_certificate_warning_timestamp_seconds{job="distlog", instance="n2"}', values: '90x10'}
    alert_rule_test:
      - eval_time: 1m
        alertname: DistlogCertificateExpires
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
              instance: n1
            exp_annotations:
              summary: "the certificate of n1, or of a CA that it trusts, expires soon"
              runbook: docs/operate/alerts.md#distlogcertificateexpires
  - name: CertificateExpired
    interval: 1m
    input_series:
      - {series: 'distlog_certificate_expiry_timestamp_seconds{job="distlog", instance="n1"}', values: '90 90 stale'}
      - {series: 'up{job="distlog", instance="n1"}', values: '1 1 0'}
    alert_rule_test:
      - eval_time: 2m
        alertname: DistlogCertificateExpired
        exp_alerts:
          - exp_labels: {severity: critical, job: distlog, instance: n1}
            exp_annotations:
              summary: "the certificate of n1 has expired, so new connections fail"
              runbook: docs/operate/alerts.md#distlogcertificateexpired
  - name: NamesWithheld
    interval: 1m
    input_series:
      - {series: 'distlog_names_withheld{job="distlog", instance="n1"}', values: '1x10'}
      - {series: 'distlog_ready{job="distlog", instance="n1"}', values: '1x10'}
      - {series: 'distlog_names_withheld{job="distlog", instance="n2"}', values: '1x10'}
      - {series: 'distlog_ready{job="distlog", instance="n2"}', values: '0x10'}
    alert_rule_test:
      - eval_time: 6m
        alertname: DistlogNamesWithheld
        exp_alerts:
          - exp_labels: {severity: warning, job: distlog, instance: n1}
            exp_annotations:
              summary: "n1 withholds the metrics of topics and groups from Prometheus"
              runbook: docs/operate/alerts.md#distlognameswithheld
  - name: LoggedErrors
    interval: 1m
    input_series:
      - {series: 'distlog_log_messages_total{job="distlog", instance="n1", level="error"}', values: '0x5 2x10'}
    alert_rule_test:
      - eval_time: 7m
        alertname: DistlogLoggedErrors
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
              instance: n1
            exp_annotations:
              summary: "n1 has logged errors"
              runbook: docs/operate/alerts.md#distlogloggederrors
  - name: NamesInConflict
    interval: 1m
    input_series:
      - {series: 'distlog_discovery_conflicts{job="distlog", instance="n1"}', values: '1x10'}
    alert_rule_test:
      - eval_time: 2m
        alertname: DistlogNamesInConflict
        exp_alerts:
          - exp_labels:
              severity: warning
              job: distlog
              instance: n1
            exp_annotations:
              summary: "two nodes have the same node id"
              runbook: docs/operate/alerts.md#distlognamesinconflict
  - name: TwoClusters
    interval: 1m
    input_series:
      - {series: 'distlog_node_info{job="distlog", instance="n1", node_id="n1", cluster_id="a"}', values: '1x10'}
      - {series: 'distlog_node_info{job="distlog", instance="n2", node_id="n2", cluster_id="b"}', values: '1x10'}
    alert_rule_test:
      - eval_time: 2m
        alertname: DistlogTwoClusters
        exp_alerts:
          - exp_labels:
              severity: critical
              job: distlog
            exp_annotations:
              summary: "the nodes belong to different clusters"
              runbook: docs/operate/alerts.md#distlogtwoclusters
  - name: two releases, of which one has no leader and the other is healthy
    interval: 1m
    input_series:
      - {series: 'up{job="distlog", namespace="logs", release="a", instance="a1"}', values: '1x10'}
      - {series: 'distlog_raft_is_leader{job="distlog", namespace="logs", release="a", instance="a1"}', values: '1x10'}
      - {series: 'distlog_node_info{job="distlog", namespace="logs", release="a", instance="a1", cluster_id="a"}', values: '1x10'}
      - {series: 'up{job="distlog", namespace="logs", release="b", instance="b1"}', values: '1x10'}
      - {series: 'distlog_raft_is_leader{job="distlog", namespace="logs", release="b", instance="b1"}', values: '0x10'}
      - {series: 'distlog_node_info{job="distlog", namespace="logs", release="b", instance="b1", cluster_id="b"}', values: '1x10'}
      - {series: 'up{job="distlog", namespace="logs", release="c", instance="c1"}', values: '0x10'}
    alert_rule_test:
      - eval_time: 3m
        alertname: DistlogTwoClusters
      - eval_time: 3m
        alertname: DistlogNoLeader
        exp_alerts:
          - exp_labels:
              severity: critical
              job: distlog
              namespace: logs
              release: b
            exp_annotations:
              summary: "the cluster has no leader, so writes fail"
              runbook: docs/operate/alerts.md#distlognoleader
          - exp_labels:
              severity: critical
              job: distlog
              namespace: logs
              release: c
            exp_annotations:
              summary: "the cluster has no leader, so writes fail"
              runbook: docs/operate/alerts.md#distlognoleader
  - name: a cluster whose nodes are all down raises one alert
    interval: 1m
    input_series:
      - {series: 'up{job="distlog", instance="n1"}', values: '0x10'}
      - {series: 'up{job="distlog", instance="n2"}', values: '0x10'}
    alert_rule_test:
      - eval_time: 3m
        alertname: DistlogNoLeader
        exp_alerts:
          - exp_labels:
              severity: critical
              job: distlog
            exp_annotations:
              summary: "the cluster has no leader, so writes fail"
              runbook: docs/operate/alerts.md#distlognoleader
  - name: a Prometheus that has lost all its targets
    interval: 1m
    alert_rule_test:
      - eval_time: 3m
        alertname: DistlogNoLeader
        exp_alerts:
          - exp_labels:
              severity: critical
            exp_annotations:
              summary: "the cluster has no leader, so writes fail"
              runbook: docs/operate/alerts.md#distlognoleader
  - name: three healthy nodes raise no alert
    interval: 1m
    input_series:
      - {series: 'up{job="distlog", instance="n1"}', values: '1x60'}
      - {series: 'distlog_ready{job="distlog", instance="n1"}', values: '1x60'}
      - {series: 'distlog_raft_is_leader{job="distlog", instance="n1"}', values: '1x60'}
      - {series: 'distlog_raft_is_voter{job="distlog", instance="n1"}', values: '1x60'}
      - {series: 'distlog_storage_full{job="distlog", instance="n1"}', values: '0x60'}
      - {series: 'distlog_disk_free_bytes{job="distlog", instance="n1"}', values: '60000000000x60'}
      - {series: 'distlog_reserve_max_bytes{job="distlog", instance="n1"}', values: '67108864x60'}
      - {series: 'distlog_damaged_segments{job="distlog", instance="n1"}', values: '0x60'}
      - {series: 'distlog_raft_leader_changes_total{job="distlog", instance="n1"}', values: '1x60'}
      - {series: 'distlog_loop_stalls_total{job="distlog", instance="n1"}', values: '0+2x60'}
      - {series: 'distlog_clock_skew_seconds{job="distlog", instance="n1"}', values: '2x60'}
      - {series: 'distlog_discovery_conflicts{job="distlog", instance="n1"}', values: '0x60'}
      - {series: 'distlog_proposals_bytes{job="distlog", instance="n1"}', values: '1000x60'}
      - {series: 'distlog_proposals_max_bytes{job="distlog", instance="n1"}', values: '67108864x60'}
      - {series: 'distlog_journal_size_bytes{job="distlog", instance="n1"}', values: '100x60'}
      - {series: 'distlog_journal_max_size_bytes{job="distlog", instance="n1"}', values: '268435456x60'}
      - {series: 'distlog_certificate_expiry_timestamp_seconds{job="distlog", instance="n1"}', values: '31536000x60'}
      - {series: 'distlog_certificate_authority_expiry_timestamp_seconds{job="distlog", instance="n1"}', values: '315360000x60'}
      - {series: 'distlog_members{job="distlog", instance="n1", kind="voter"}', values: '3x60'}
      - {series: 'distlog_node_info{job="distlog", instance="n1", node_id="n1", cluster_id="c0ffee"}', values: '1x60'}
      - {series: 'distlog_calls_total{job="distlog", instance="n1", method="log.v1.Log.Produce", code="OK"}', values: '0+600x60'}
      - {series: 'distlog_log_messages_total{job="distlog", instance="n1", level="error"}', values: '0x60'}
      - {series: 'up{job="distlog", instance="n2"}', values: '1x60'}
      - {series: 'distlog_ready{job="distlog", instance="n2"}', values: '1x60'}
      - {series: 'distlog_raft_is_leader{job="distlog", instance="n2"}', values: '0x60'}
      - {series: 'distlog_raft_is_voter{job="distlog", instance="n2"}', values: '1x60'}
      - {series: 'distlog_storage_full{job="distlog", instance="n2"}', values: '0x60'}
      - {series: 'distlog_disk_free_bytes{job="distlog", instance="n2"}', values: '60000000000x60'}
      - {series: 'distlog_reserve_max_bytes{job="distlog", instance="n2"}', values: '67108864x60'}
      - {series: 'distlog_damaged_segments{job="distlog", instance="n2"}', values: '0x60'}
      - {series: 'distlog_raft_leader_changes_total{job="distlog", instance="n2"}', values: '1x60'}
      - {series: 'distlog_loop_stalls_total{job="distlog", instance="n2"}', values: '0+2x60'}
      - {series: 'distlog_discovery_conflicts{job="distlog", instance="n2"}', values: '0x60'}
      - {series: 'distlog_proposals_bytes{job="distlog", instance="n2"}', values: '1000x60'}
      - {series: 'distlog_proposals_max_bytes{job="distlog", instance="n2"}', values: '67108864x60'}
      - {series: 'distlog_journal_size_bytes{job="distlog", instance="n2"}', values: '100x60'}
      - {series: 'distlog_journal_max_size_bytes{job="distlog", instance="n2"}', values: '268435456x60'}
      - {series: 'distlog_certificate_expiry_timestamp_seconds{job="distlog", instance="n2"}', values: '31536000x60'}
      - {series: 'distlog_certificate_authority_expiry_timestamp_seconds{job="distlog", instance="n2"}', values: '315360000x60'}
      - {series: 'distlog_members{job="distlog", instance="n2", kind="voter"}', values: '3x60'}
      - {series: 'distlog_node_info{job="distlog", instance="n2", node_id="n2", cluster_id="c0ffee"}', values: '1x60'}
      - {series: 'distlog_calls_total{job="distlog", instance="n2", method="log.v1.Log.Produce", code="OK"}', values: '0+600x60'}
      - {series: 'distlog_log_messages_total{job="distlog", instance="n2", level="error"}', values: '0x60'}
      - {series: 'distlog_group_lag_records{job="distlog", instance="n2", group="workers"}', values: '5000x60'}
      - {series: 'up{job="distlog", instance="n3"}', values: '1x60'}
      - {series: 'distlog_ready{job="distlog", instance="n3"}', values: '1x60'}
      - {series: 'distlog_raft_is_leader{job="distlog", instance="n3"}', values: '0x60'}
      - {series: 'distlog_raft_is_voter{job="distlog", instance="n3"}', values: '1x60'}
      - {series: 'distlog_storage_full{job="distlog", instance="n3"}', values: '0x60'}
      - {series: 'distlog_disk_free_bytes{job="distlog", instance="n3"}', values: '60000000000x60'}
      - {series: 'distlog_reserve_max_bytes{job="distlog", instance="n3"}', values: '67108864x60'}
      - {series: 'distlog_damaged_segments{job="distlog", instance="n3"}', values: '0x60'}
      - {series: 'distlog_raft_leader_changes_total{job="distlog", instance="n3"}', values: '1x60'}
      - {series: 'distlog_loop_stalls_total{job="distlog", instance="n3"}', values: '0+2x60'}
      - {series: 'distlog_discovery_conflicts{job="distlog", instance="n3"}', values: '0x60'}
      - {series: 'distlog_proposals_bytes{job="distlog", instance="n3"}', values: '1000x60'}
      - {series: 'distlog_proposals_max_bytes{job="distlog", instance="n3"}', values: '67108864x60'}
      - {series: 'distlog_journal_size_bytes{job="distlog", instance="n3"}', values: '100x60'}
      - {series: 'distlog_journal_max_size_bytes{job="distlog", instance="n3"}', values: '268435456x60'}
      - {series: 'distlog_certificate_expiry_timestamp_seconds{job="distlog", instance="n3"}', values: '31536000x60'}
      - {series: 'distlog_certificate_authority_expiry_timestamp_seconds{job="distlog", instance="n3"}', values: '315360000x60'}
      - {series: 'distlog_members{job="distlog", instance="n3", kind="voter"}', values: '3x60'}
      - {series: 'distlog_node_info{job="distlog", instance="n3", node_id="n3", cluster_id="c0ffee"}', values: '1x60'}
      - {series: 'distlog_calls_total{job="distlog", instance="n3", method="log.v1.Log.Produce", code="OK"}', values: '0+600x60'}
      - {series: 'distlog_log_messages_total{job="distlog", instance="n3", level="error"}', values: '0x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: DistlogNodeDown
      - eval_time: 30m
        alertname: DistlogNotReady
      - eval_time: 30m
        alertname: DistlogNoLeader
      - eval_time: 30m
        alertname: DistlogMajorityAtRisk
      - eval_time: 30m
        alertname: DistlogStorageFull
      - eval_time: 30m
        alertname: DistlogDiskFillsUp
      - eval_time: 30m
        alertname: DistlogFollowerLags
      - eval_time: 60m
        alertname: DistlogGroupLagGrows
      - eval_time: 30m
        alertname: DistlogLeaderChanges
      - eval_time: 30m
        alertname: DistlogCorruption
      - eval_time: 30m
        alertname: DistlogSyncHangs
      - eval_time: 30m
        alertname: DistlogSlowSync
      - eval_time: 30m
        alertname: DistlogLoopStalls
      - eval_time: 30m
        alertname: DistlogClockWrong
      - eval_time: 30m
        alertname: DistlogTransactionOld
      - eval_time: 30m
        alertname: DistlogInternalErrors
      - eval_time: 30m
        alertname: DistlogOverloaded
      - eval_time: 30m
        alertname: DistlogJournalFull
      - eval_time: 30m
        alertname: DistlogCertificateExpires
      - eval_time: 30m
        alertname: DistlogNamesWithheld
      - eval_time: 30m
        alertname: DistlogLoggedErrors
      - eval_time: 30m
        alertname: DistlogNamesInConflict
      - eval_time: 30m
        alertname: DistlogTwoClusters
  - name: ShardSilent
    interval: 1m
    input_series:
      - {series: 'distlog_shard_silent{job="distlog", instance="n1", shard="1"}', values: '0 1x10'}
      - {series: 'distlog_shard_silent{job="distlog", instance="n1", shard="2"}', values: '0 1 0x9'}
    alert_rule_test:
      - eval_time: 1m
        alertname: DistlogShardSilent
      - eval_time: 4m
        alertname: DistlogShardSilent
        exp_alerts:
          - exp_labels: {severity: critical, job: distlog, shard: "1"}
            exp_annotations:
              summary: "shard 1 has not contacted the controller (shard 0)"
              runbook: docs/operate/alerts.md#distlogshardsilent
  - name: ShardRightsBehind
    interval: 1m
    input_series:
      - {series: 'distlog_shard_rights_behind{job="distlog", instance="n1", shard="1"}', values: '0 1x10'}
      - {series: 'distlog_shard_rights_behind{job="distlog", instance="n1", shard="2"}', values: '0 1 0x9'}
    alert_rule_test:
      - eval_time: 1m
        alertname: DistlogShardRightsBehind
      - eval_time: 4m
        alertname: DistlogShardRightsBehind
        exp_alerts:
          - exp_labels: {severity: critical, job: distlog, shard: "1"}
            exp_annotations:
              summary: "a change of users or ACLs has not reached shard 1"
              runbook: docs/operate/alerts.md#distlogshardrightsbehind
  - name: ShardNotObeying
    interval: 1m
    input_series:
      - {series: 'distlog_shard_obeying{job="distlog", instance="s1n1", shard="1"}', values: '1 0x10'}
      - {series: 'distlog_shard_obeying{job="distlog", instance="s2n1", shard="2"}', values: '1 0 1x9'}
    alert_rule_test:
      - eval_time: 1m
        alertname: DistlogShardNotObeying
      - eval_time: 4m
        alertname: DistlogShardNotObeying
        exp_alerts:
          - exp_labels: {severity: critical, job: distlog, shard: "1"}
            exp_annotations:
              summary: "shard 1 does not apply the controller's metadata"
              runbook: docs/operate/alerts.md#distlogshardnotobeying
  - name: ShardNotAccepted
    interval: 1m
    input_series:
      - {series: 'distlog_shard_accepted{job="distlog", instance="s1n1", shard="1"}', values: '1 0x10'}
      - {series: 'distlog_shard_accepted{job="distlog", instance="s2n1", shard="2"}', values: '1 0 1x9'}
    alert_rule_test:
      - eval_time: 1m
        alertname: DistlogShardNotAccepted
      - eval_time: 4m
        alertname: DistlogShardNotAccepted
        exp_alerts:
          - exp_labels: {severity: critical, job: distlog, shard: "1"}
            exp_annotations:
              summary: "shard 1 is not registered as a part of the cluster"
              runbook: docs/operate/alerts.md#distlogshardnotaccepted
  - name: ShardListFull
    interval: 1m
    input_series:
      - {series: 'distlog_shard_list_full{job="distlog", instance="n1", shard="1"}', values: '0 1x10'}
      - {series: 'distlog_shard_list_full{job="distlog", instance="n1", shard="2"}', values: '0 1 0x9'}
    alert_rule_test:
      - eval_time: 1m
        alertname: DistlogShardListFull
      - eval_time: 4m
        alertname: DistlogShardListFull
        exp_alerts:
          - exp_labels: {severity: warning, job: distlog, shard: "1"}
            exp_annotations:
              summary: "the metadata log of shard 1 is full"
              runbook: docs/operate/alerts.md#distlogshardlistfull
  - name: MoveStuck
    interval: 1m
    input_series:
      - {series: 'distlog_move_stuck{job="distlog", instance="n1"}', values: '0 1x10'}
    alert_rule_test:
      - eval_time: 2m
        alertname: DistlogMoveStuck
      - eval_time: 4m
        alertname: DistlogMoveStuck
        exp_alerts:
          - exp_labels: {severity: warning, job: distlog}
            exp_annotations:
              summary: "a partition move is stuck"
              runbook: docs/operate/alerts.md#distlogmovestuck
  - name: shard 0 was recovered
    interval: 1m
    input_series:
      - {series: 'distlog_shard_accepted{job="distlog", instance="n1"}', values: '0x10'}
      - {series: 'distlog_shard_accepted{job="distlog", instance="s1n1", shard="1"}', values: '1x10'}
    alert_rule_test:
      - eval_time: 4m
        alertname: DistlogShardNotAccepted
        exp_alerts:
          - exp_labels: {severity: critical, job: distlog}
            exp_annotations:
              summary: "shard 0 is not registered as a part of the cluster"
              runbook: docs/operate/alerts.md#distlogshardnotaccepted
  - name: the leader of shard 0 does not stand in for that of shard 1
    interval: 1m
    input_series:
      - {series: 'up{job="distlog", instance="n1"}', values: '1x10'}
      - {series: 'up{job="distlog", instance="s1n1"}', values: '1x10'}
      - {series: 'distlog_raft_is_leader{job="distlog", instance="n1"}', values: '1x10'}
      - {series: 'distlog_raft_is_leader{job="distlog", instance="s1n1", shard="1"}', values: '1x3 0x7'}
    alert_rule_test:
      - eval_time: 2m
        alertname: DistlogNoLeader
      - eval_time: 6m
        alertname: DistlogNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, job: distlog, shard: "1"}
            exp_annotations:
              summary: "shard 1 has no leader, so writes fail"
              runbook: docs/operate/alerts.md#distlognoleader
  - name: shard 0 is down, and shard 1 has a leader
    interval: 1m
    input_series:
      - {series: 'up{job="distlog", instance="n1"}', values: '0x10'}
      - {series: 'up{job="distlog", instance="s1n1"}', values: '1x10'}
      - {series: 'distlog_raft_is_leader{job="distlog", instance="s1n1", shard="1"}', values: '1x10'}
    alert_rule_test:
      - eval_time: 3m
        alertname: DistlogNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, job: distlog}
            exp_annotations:
              summary: "the cluster has no leader, so writes fail"
              runbook: docs/operate/alerts.md#distlognoleader
  - name: each shard needs its own majority
    interval: 1m
    input_series:
      - {series: 'distlog_ready{job="distlog", instance="n1"}', values: '1x10'}
      - {series: 'distlog_ready{job="distlog", instance="n2"}', values: '1x10'}
      - {series: 'distlog_ready{job="distlog", instance="n3"}', values: '1x10'}
      - {series: 'distlog_ready{job="distlog", instance="s1n1", shard="1"}', values: '1x10'}
      - {series: 'distlog_ready{job="distlog", instance="s1n2", shard="1"}', values: '1x10'}
      - {series: 'distlog_raft_is_voter{job="distlog", instance="n1"}', values: '1x10'}
      - {series: 'distlog_raft_is_voter{job="distlog", instance="n2"}', values: '1x10'}
      - {series: 'distlog_raft_is_voter{job="distlog", instance="n3"}', values: '1x10'}
      - {series: 'distlog_raft_is_voter{job="distlog", instance="s1n1", shard="1"}', values: '1x10'}
      - {series: 'distlog_raft_is_voter{job="distlog", instance="s1n2", shard="1"}', values: '1x10'}
      - {series: 'distlog_members{job="distlog", instance="n1", kind="voter"}', values: '3x10'}
      - {series: 'distlog_members{job="distlog", instance="s1n1", shard="1", kind="voter"}', values: '3x10'}
    alert_rule_test:
      - eval_time: 4m
        alertname: DistlogMajorityAtRisk
        exp_alerts:
          - exp_labels: {severity: warning, job: distlog, shard: "1"}
            exp_annotations:
              summary: "the quorum is lost if one more node of shard 1 fails"
              runbook: docs/operate/alerts.md#distlogmajorityatrisk
  - name: each shard has its own cluster id
    interval: 1m
    input_series:
      - {series: 'distlog_node_info{job="distlog", instance="n1", cluster_id="a"}', values: '1x10'}
      - {series: 'distlog_node_info{job="distlog", instance="s1n1", shard="1", cluster_id="b"}', values: '1x10'}
      - {series: 'distlog_node_info{job="distlog", instance="s1n2", shard="1", cluster_id="c"}', values: '_x5 1x5'}
    alert_rule_test:
      - eval_time: 3m
        alertname: DistlogTwoClusters
      - eval_time: 8m
        alertname: DistlogTwoClusters
        exp_alerts:
          - exp_labels: {severity: critical, job: distlog, shard: "1"}
            exp_annotations:
              summary: "the nodes belong to different clusters"
              runbook: docs/operate/alerts.md#distlogtwoclusters
  - name: the lag adds up over shards, but not over a shard's leaders, or with a shard that returns
    interval: 1m
    input_series:
      - {series: 'distlog_group_lag_records{job="distlog", instance="n1", group="workers"}', values: '0+50x80'}
      - {series: 'distlog_group_lag_records{job="distlog", instance="s1n1", shard="1", group="workers"}', values: '0+50x50 stale'}
      - {series: 'distlog_group_lag_records{job="distlog", instance="s1n2", shard="1", group="workers"}', values: '_x51 2550+50x29'}
      - {series: 'distlog_group_lag_records{job="distlog", instance="n1", group="steady"}', values: '5000x80'}
      - {series: 'distlog_group_lag_records{job="distlog", instance="s1n1", shard="1", group="steady"}', values: '_x40 5000x40'}
    alert_rule_test:
      - eval_time: 60m
        alertname: DistlogGroupLagGrows
        exp_alerts:
          - exp_labels: {severity: warning, job: distlog, group: workers}
            exp_annotations:
              summary: "consumer group workers has fallen 1500 records further behind"
              runbook: docs/operate/alerts.md#distloggrouplaggrows
  - name: backups leave a shard out
    interval: 1m
    input_series:
      - {series: 'distlog_backup_timestamp_seconds{job="distlog", instance="n1"}', values: '1x10'}
      - {series: 'distlog_backup_timestamp_seconds{job="distlog", instance="s1n1", shard="1"}', values: '-100000x10'}
    alert_rule_test:
      - eval_time: 8m
        alertname: DistlogBackupOld
        exp_alerts:
          - exp_labels: {severity: warning, job: distlog, shard: "1"}
            exp_annotations:
              summary: "the newest backup of distlog is more than 26 hours old"
              runbook: docs/operate/alerts.md#distlogbackupold
  - name: a transaction stays open only at shard 1
    interval: 1m
    input_series:
      - {series: 'distlog_raft_is_leader{job="distlog", instance="n1"}', values: '1x5'}
      - {series: 'distlog_raft_is_leader{job="distlog", instance="s1n1", shard="1"}', values: '1x5'}
      - {series: 'distlog_transaction_oldest_age_seconds{job="distlog", instance="n1"}', values: '0x5'}
      - {series: 'distlog_transaction_oldest_age_seconds{job="distlog", instance="s1n1", shard="1"}', values: '660x5'}
    alert_rule_test:
      - eval_time: 2m
        alertname: DistlogTransactionOld
        exp_alerts:
          - exp_labels: {severity: warning, job: distlog, shard: "1"}
            exp_annotations:
              summary: "an open transaction has blocked consumers for 11m 0s"
              runbook: docs/operate/alerts.md#distlogtransactionold
