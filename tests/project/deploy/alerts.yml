# Unit tests of deploy/alerts.yml:  promtool test rules tests/project/deploy/alerts.yml
# 1x9 is ten samples, one every 10 s.

rule_files: [../../../deploy/alerts.yml]
evaluation_interval: 10s

tests:
  - name: The targets of one cluster vanish after 2 minutes, and those of the other after 10
    interval: 1m
    input_series:
      - {series: 'up{job="quorate", cluster="shop", instance="db0"}', values: "1x1 stale"}
      - {series: 'up{job="quorate", cluster="lab", instance="old"}', values: "1x1 stale"}
      - {series: 'up{job="quorate", cluster="lab", instance="new"}', values: "1x9 stale"}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 1m, exp_samples: []}
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: [{labels: '{alertname="QuorateTargetsMissing", cluster="shop"}', value: 1}]
      - expr: count by (cluster) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{cluster="shop"}', value: 1}, {labels: '{cluster="lab"}', value: 1}]

  - name: Prometheus remembers no target
    alert_rule_test:
      - alertname: QuorateTargetsMissing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: Prometheus has no targets for the job quorate
              description: "The nodes may have been deleted, or service discovery does not find them. No other alert can fire."
              runbook: docs/operations/troubleshoot.md#prometheus-has-no-targets

  - name: Two replicas report a dead letter, which is cancelled after 200 s
    interval: 10s
    input_series:
      - {series: 'quorate_dead_letters{cluster="shop", instance="db0", shard="1"}', values: "1x19 0x9"}
      - {series: 'quorate_dead_letters{cluster="shop", instance="db1", shard="1"}', values: "1x19 0x9"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname="QuorateDeadLetters"})
        eval_time: 100s
        exp_samples: [{labels: '{alertname="QuorateDeadLetters"}', value: 1}]
      - {expr: 'ALERTS{alertname="QuorateDeadLetters"}', eval_time: 250s, exp_samples: []}

  - name: Two nodes report troubled queues and one restarts, while a third is partitioned until minute 12 and has old data
    interval: 1m
    input_series:
      - {series: 'quorate_ready{cluster="shop", instance="db0"}', values: "1x20"}
      - {series: 'quorate_ready{cluster="shop", instance="db1"}', values: "1x20"}
      - {series: 'quorate_ready{cluster="shop", instance="db2"}', values: "0x11 1x8"}
      - {series: 'quorate_queue_jobs{cluster="shop", instance="db0", queue="mail", state="dead"}', values: "2x17 0x2"}
      - {series: 'quorate_queue_jobs{cluster="shop", instance="db1", queue="mail", state="dead"}', values: "2x17 0x2"}
      - {series: 'quorate_queue_jobs{cluster="shop", instance="db0", queue="fine", state="waiting"}', values: "900x20"}
      - {series: 'quorate_queue_jobs{cluster="shop", instance="db2", queue="fine", state="dead"}', values: "1x12 0x7"}
      - {series: 'quorate_queue_oldest_age_seconds{cluster="shop", instance="db0", queue="(other)"}', values: "0+60x17 0x2"}
      - {series: 'quorate_queue_oldest_age_seconds{cluster="shop", instance="db2", queue="fine"}', values: "900+60x12 0x7"}
      - {series: 'quorate_queue_unattended_seconds{cluster="shop", instance="db0", queue="mail"}', values: "0+60x17 0x2"}
      - {series: 'quorate_queue_unattended_seconds{cluster="shop", instance="db1", queue="mail"}', values: "0+60x10 0+60x6 0x2"}
      - {series: 'quorate_queue_unattended_seconds{cluster="shop", instance="db2", queue="fine"}', values: "0+60x12 0x7"}
    promql_expr_test:
      - expr: count by (alertname, queue) (ALERTS{queue!=""})
        eval_time: 4m
        exp_samples: [{labels: '{alertname="QuorateQueueDeadLetters", queue="mail"}', value: 1}]
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing", queue!=""})
        eval_time: 12m30s
        exp_samples:
          - {labels: '{alertname="QuorateQueueDeadLetters", queue="mail"}', value: 1}
          - {labels: '{alertname="QuorateQueueWithoutWorkers", queue="mail"}', value: 1}
      - expr: count by (queue) (ALERTS{alertstate="firing", alertname="QuorateQueueBacklogOld"})
        eval_time: 16m
        exp_samples: [{labels: '{queue="(other)"}', value: 1}]
      - {expr: 'ALERTS{queue!=""}', eval_time: 19m, exp_samples: []}
    alert_rule_test:
      - alertname: QuorateQueueDeadLetters
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: shop, queue: mail}
            exp_annotations:
              summary: "Dead letters in queue mail in cluster shop: 2"
              description: "Run `quorate queue dead`, and retry or discard them."
              runbook: docs/operations/troubleshoot.md#a-queue-has-dead-letters

  - name: Tasks are failing for ten minutes
    interval: 1m
    input_series:
      - {series: 'quorate_failing_tasks{cluster="shop", instance="db0", shard="1"}', values: "2x9 0x4"}
      - {series: 'quorate_failing_tasks{cluster="shop", instance="db1", shard="1"}', values: "2x9 0x4"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing", alertname="QuorateTasksFailing"}', eval_time: 4m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname="QuorateTasksFailing"})
        eval_time: 6m
        exp_samples: [{labels: '{alertname="QuorateTasksFailing"}', value: 1}]
      - {expr: 'ALERTS{alertname="QuorateTasksFailing"}', eval_time: 12m, exp_samples: []}

  - name: Tasks are overdue for ten minutes
    interval: 1m
    input_series:
      - {series: 'quorate_overdue_tasks{cluster="shop", instance="db0", shard="1"}', values: "2x9 0x4"}
      - {series: 'quorate_overdue_tasks{cluster="shop", instance="db1", shard="1"}', values: "2x9 0x4"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing", alertname="QuorateTasksOverdue"}', eval_time: 4m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname="QuorateTasksOverdue"})
        eval_time: 6m
        exp_samples: [{labels: '{alertname="QuorateTasksOverdue"}', value: 1}]
      - {expr: 'ALERTS{alertname="QuorateTasksOverdue"}', eval_time: 12m, exp_samples: []}

  - name: A removed canary leaves newer data and stricter access rules
    interval: 1m
    input_series:
      - {series: 'quorate_condition{cluster="shop", instance="db0", code="newer_data"}', values: "1x9"}
      - {series: 'quorate_condition{cluster="shop", instance="db0", code="access_unconfirmed"}', values: "1x9"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", cluster="shop"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="QuorateNewerData"}', value: 1}
          - {labels: '{alertname="QuorateReleaseNeedsAttention"}', value: 1}

  - name: A migration fails on one node, and the object is repaired after 200 s
    interval: 10s
    input_series:
      - {series: 'quorate_failed_migrations{cluster="shop", instance="db0"}', values: "1x19 0x9"}
      - {series: 'quorate_failed_migrations{cluster="shop", instance="db1"}', values: "0x29"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname="QuorateMigrationFailed"})
        eval_time: 100s
        exp_samples: [{labels: '{alertname="QuorateMigrationFailed"}', value: 1}]
      - {expr: 'ALERTS{alertname="QuorateMigrationFailed"}', eval_time: 250s, exp_samples: []}

  - name: Two servers report an agent whose host reboots, and then two agents that fail from minute 5 to minute 15
    interval: 1m
    input_series:
      - {series: 'quorate_failed_client_agents{cluster="shop", instance="db0"}', values: "1x3 0 2x9 0x2"}
      - {series: 'quorate_failed_client_agents{cluster="shop", instance="db1"}', values: "1x3 0 2x9 0x2"}
    alert_rule_test:
      - {alertname: QuorateConsulAgentsFailed, eval_time: 3m, exp_alerts: []}
      - alertname: QuorateConsulAgentsFailed
        eval_time: 11m
        exp_alerts:
          - exp_labels: {cluster: shop, severity: warning}
            exp_annotations:
              summary: "Failed Consul agents in cluster shop: 2"
              description: "Their services are critical, and their sessions have ended. Run `consul members` to find the hosts."
              runbook: docs/operations/troubleshoot.md#a-consul-agent-has-failed
      - {alertname: QuorateConsulAgentsFailed, eval_time: 16m, exp_alerts: []}

  - name: One of three nodes is stopped after 100 s, another after 300 s, and the last after 500 s
    interval: 10s
    input_series:
      - {series: 'up{job="quorate", cluster="shop", instance="db0"}', values: "1x49 0x30"}
      - {series: 'up{job="quorate", cluster="shop", instance="db1"}', values: "1x9 0x70"}
      - {series: 'up{job="quorate", cluster="shop", instance="db2"}', values: "1x29 0x50"}
      - {series: 'up{job="quorate", cluster="other", instance="db9"}', values: "1x80"}
      - {series: 'quorate_has_leader{cluster="shop", instance="db0", service="etcd"}', values: "1x29 0x19 stale"}
      - {series: 'quorate_has_leader{cluster="shop", instance="db1", service="etcd"}', values: "1x9 stale"}
      - {series: 'quorate_has_leader{cluster="shop", instance="db2", service="etcd"}', values: "1x29 stale"}
      - {series: 'quorate_members{cluster="shop", instance="db0", role="voter"}', values: "3x49 stale"}
      - {series: 'quorate_members{cluster="shop", instance="db0", role="learner"}', values: "0x49 stale"}
      - {series: 'quorate_members_connected{cluster="shop", instance="db0"}', values: "3x9 2x19 1x19 stale"}
    alert_rule_test:
      - alertname: QuorateNodeDown
        eval_time: 160s
        exp_alerts:
          - exp_labels: {severity: warning, job: quorate, cluster: shop, instance: db1}
            exp_annotations:
              summary: "Node db1 in cluster shop cannot be scraped"
              description: "It may be down or unreachable. The cluster stays available while the remaining nodes form a quorum."
              runbook: docs/operations/troubleshoot.md#a-node-is-down
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 90s, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 160s
        exp_samples: [{labels: '{alertname="QuorateNodeDown"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 360s
        exp_samples:
          - {labels: '{alertname="QuorateNodeDown"}', value: 2}
          - {labels: '{alertname="QuorateNoLeader"}', value: 1}
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 560s
        exp_samples:
          - {labels: '{alertname="QuorateNodeDown", cluster="shop"}', value: 3}
          - {labels: '{alertname="QuorateDown", cluster="shop"}', value: 1}

  - name: Each node has another problem with its TLS files, and Prometheus loses db0 when its certificate expires
    interval: 1m
    input_series:
      - &scraped {series: 'up{job="quorate", cluster="other"}', values: "1x1000"}
      - {series: 'quorate_certificate_expiry_timestamp_seconds{instance="db0"}', values: "300x4 stale"}
      - {series: 'quorate_ca_expiry_timestamp_seconds{instance="db1", kind="issuer"}', values: "300x20"}
      - {series: 'quorate_ca_expiry_timestamp_seconds{instance="db2", kind="first_trusted"}', values: "300x20"}
      - {series: 'quorate_ca_expiry_timestamp_seconds{instance="db2", kind="last_trusted"}', values: "9000000x20"}
      - {series: 'quorate_crl_next_update_timestamp_seconds{instance="db3"}', values: "3600x20"}
      - {series: 'quorate_tls_reload_failed{instance="db4", listener="peer"}', values: "1x20"}
      - {series: 'quorate_tls_reload_failed{instance="healthy", listener="peer"}', values: "0x20"}
      - {series: 'quorate_ca_expiry_timestamp_seconds{instance="healthy", kind="issuer"}', values: "9000000x20"}
      - {series: 'quorate_crl_next_update_timestamp_seconds{instance="healthy"}', values: "86400x20"}
    promql_expr_test:
      - {expr: 'ALERTS{severity="critical"}', eval_time: 4m, exp_samples: []}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="QuorateCertificateExpired", instance="db0"}', value: 1}
          - {labels: '{alertname="QuorateCertificateExpired", instance="db1"}', value: 1}
          - {labels: '{alertname="QuorateCaExpiring", instance="db1"}', value: 1}
          - {labels: '{alertname="QuorateCaExpiring", instance="db2"}', value: 1}
          - {labels: '{alertname="QuorateRevocationListOutdated", instance="db3"}', value: 1}
          - {labels: '{alertname="QuorateTlsReloadFailed", instance="db4"}', value: 1}

  - name: A node with a hung disk has disconnected, which is no partition
    interval: 1m
    input_series:
      - *scraped
      - {series: 'quorate_members{cluster="shop", instance="db0", role="voter"}', values: "3x9"}
      - {series: 'quorate_members_connected{cluster="shop", instance="db0"}', values: "2x9"}
      - {series: 'quorate_disk_hung{cluster="shop", instance="db1"}', values: "1x9"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="QuorateDiskHung"}', value: 1}]

  - name: Three clusters lose all volumes; one waits, one forms again without data, and one is restored
    interval: 1m
    input_series:
      - *scraped
      - {series: 'quorate_state{cluster="waiting", instance="db0", state="member"}', values: "1x4 0x9"}
      - {series: 'quorate_cluster_info{cluster="waiting", id="a", recovered="false"}', values: "1x4 stale"}
      - {series: 'quorate_cluster_info{cluster="empty", id="b", recovered="true"}', values: "1x4 stale"}
      - {series: 'quorate_cluster_info{cluster="empty", id="c", recovered="false"}', values: "_x5 1x9"}
      - {series: 'quorate_cluster_info{cluster="restored", id="d", recovered="false"}', values: "1x4 stale"}
      - {series: 'quorate_cluster_info{cluster="restored", id="e", recovered="true"}', values: "_x5 1x9"}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 4m, exp_samples: []}
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="QuorateNoMembers", cluster="waiting"}', value: 1}
          - {labels: '{alertname="QuorateClusterReplaced", cluster="empty"}', value: 1}

  - name: All nodes are up, and every other alert condition holds
    interval: 1m
    input_series:
      - {series: 'up{job="quorate", cluster="shop", instance="db0"}', values: "1x30"}
      - {series: 'quorate_members{cluster="shop", instance="db0", role="voter"}', values: "3x30"}
      - {series: 'quorate_members_connected{cluster="shop", instance="db0"}', values: "2x30"}
      - {series: 'quorate_condition{cluster="shop", instance="db1", code="out_of_descriptors"}', values: "1x30"}
      - {series: 'quorate_condition{cluster="shop", instance="db1", code="connection_limit_reached"}', values: "1x30"}
      - {series: 'quorate_disk_low{cluster="shop", instance="db1"}', values: "1x30"}
      - {series: 'quorate_disk_full{cluster="shop", instance="db0"}', values: "1x30"}
      - {series: 'quorate_ready{cluster="shop", instance="db0"}', values: "0x30"}
      - series: quorate_condition{cluster="shop", code="alarm_raised", severity="critical", subject="etcd"}
        values: "1x30"
      - {series: 'quorate_service_failing{cluster="shop", instance="db0", service="objects"}', values: "1x30"}
      - {series: 'quorate_condition{cluster="shop", code="history_lost", subject="etcd"}', values: "1x30"}
      - {series: 'quorate_condition{cluster="shop", instance="db0", code="credentials_missing"}', values: "1x30"}
      - {series: 'quorate_condition{cluster="shop", instance="db0", code="users_not_enabled"}', values: "1x30"}
      - {series: 'quorate_condition{cluster="shop", instance="db0", code="credentials_differ"}', values: "1x30"}
      - {series: 'quorate_condition{cluster="shop", code="history_conflict", subject="etcd"}', values: "1x30"}
      - {series: 'quorate_divergent_voters{cluster="shop", instance="db0", service="etcd"}', values: "1x30"}
      - {series: 'quorate_condition{cluster="shop", instance="db0", code="lagging", subject="etcd"}', values: "1x30"}
      - {series: 'quorate_apply_lag_entries{cluster="shop", instance="db0", service="etcd"}', values: "10001x30"}
      - {series: 'quorate_member_resyncs_total{cluster="shop", instance="db0"}', values: "0x10 1x20"}
      - {series: 'quorate_leader_transfers_total{cluster="shop", instance="db0", reason="fsync"}', values: "0x10 1x20"}
      - {series: 'quorate_leader_transfers_total{cluster="shop", instance="db0", reason="request"}', values: "0x10 1x20"}
      - {series: 'quorate_wal_fsync_in_thread{cluster="shop", instance="db0"}', values: "1x30"}
      - {series: 'quorate_leader_changes_total{cluster="shop", instance="db0", service="etcd"}', values: "1+1x30"}
      - {series: 'quorate_membership_pending_groups{cluster="shop", instance="db0"}', values: "1x30"}
      - series: quorate_certificate_expiry_timestamp_seconds{cluster="shop", instance="db0", listener="peer"}
        values: "1209600x30" # the test clock starts at 0
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="QuorateCertificateExpiring"}', value: 1}
          - {labels: '{alertname="QuorateDataDiverged"}', value: 1}
          - {labels: '{alertname="QuorateHistoryLost"}', value: 1}
          - {labels: '{alertname="QuorateHistoryConflict"}', value: 1}
          - {labels: '{alertname="QuorateDiskFull"}', value: 1}
          - {labels: '{alertname="QuorateDiskLow"}', value: 1}
          - {labels: '{alertname="QuorateOutOfDescriptors"}', value: 1}
          - {labels: '{alertname="QuorateConnectionLimitReached"}', value: 1}
          - {labels: '{alertname="QuorateFrequentLeaderChanges"}', value: 1}
          - {labels: '{alertname="QuorateEtcdAlarmRaised"}', value: 1}
          - {labels: '{alertname="QuorateCredentialsMissing"}', value: 1}
          - {labels: '{alertname="QuorateCredentialsDiffer"}', value: 1}
          - {labels: '{alertname="QuorateUsersNotEnabled"}', value: 1}
          - {labels: '{alertname="QuorateMembershipChangeStuck"}', value: 1}
          - {labels: '{alertname="QuorateReplicaLagging"}', value: 1}
          - {labels: '{alertname="QuorateHighApplyLag"}', value: 1}
          - {labels: '{alertname="QuorateNodeNotReady"}', value: 1}
          - {labels: '{alertname="QuorateNodePartitioned"}', value: 1}
          - {labels: '{alertname="QuorateNodeResynced"}', value: 1}
          - {labels: '{alertname="QuorateServiceFailing"}', value: 1}
          - {labels: '{alertname="QuorateSlowFsync"}', value: 1}
          - {labels: '{alertname="QuorateStalls"}', value: 1}

  - name: Consul fills its quota and is then cleaned up, etcd is nearly full, and ZooKeeper has room
    interval: 1m
    input_series:
      - *scraped
      - {series: 'quorate_quota_limit_bytes{cluster="shop", instance="db0", service="consul"}', values: "100x20"}
      - {series: 'quorate_quota_limit_bytes{cluster="shop", instance="db0", service="etcd"}', values: "100x20"}
      - {series: 'quorate_quota_limit_bytes{cluster="shop", instance="db0", service="zookeeper"}', values: "100x20"}
      - {series: 'quorate_quota_used_bytes{cluster="shop", instance="db0", service="consul"}', values: "0x8 100x1 5x9"}
      - {series: 'quorate_quota_used_bytes{cluster="shop", instance="db0", service="etcd"}', values: "99x20"}
      - {series: 'quorate_quota_used_bytes{cluster="shop", instance="db0", service="zookeeper"}', values: "79x20"}
    promql_expr_test:
      - expr: count by (alertname, service, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="QuorateQuotaReached", service="consul", severity="critical"}', value: 1}
          - {labels: '{alertname="QuorateQuotaNearlyReached", service="etcd", severity="warning"}', value: 1}
      - expr: count by (alertname, service) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="QuorateQuotaNearlyReached", service="etcd"}', value: 1}

  - name: Shard 1 has no leader, shard 2 has no running replica, and shard 0 has an overdue transaction
    interval: 1m
    input_series:
      - *scraped
      - {series: 'quorate_shard_known{cluster="shop", instance="db0", service="objects", shard="0"}', values: "1x9"}
      - {series: 'quorate_shard_known{cluster="shop", instance="db0", service="objects", shard="1"}', values: "1x9"}
      - {series: 'quorate_shard_known{cluster="shop", instance="db0", service="objects", shard="2"}', values: "1x9"}
      - {series: 'quorate_has_leader{cluster="shop", instance="db0", service="objects", shard="0"}', values: "1x9"}
      - {series: 'quorate_has_leader{cluster="shop", instance="db0", service="objects", shard="1"}', values: "0x9"}
      - series: quorate_prepared_deadline_timestamp_seconds{cluster="shop", service="objects", shard="0"}
        values: "10x9"
      - series: quorate_prepared_deadline_timestamp_seconds{cluster="shop", service="objects", shard="1"}
        values: "0x9"
      - series: quorate_prepared_deadline_timestamp_seconds{cluster="shop", service="objects", shard="3"}
        values: "10+60x9" # a busy shard always has a recent one
    promql_expr_test:
      - expr: count by (alertname, shard) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="QuorateShardNoLeader", shard="1"}', value: 1}
          - {labels: '{alertname="QuorateShardNoLeader", shard="2"}', value: 1}
          - {labels: '{alertname="QuorateTransactionStuck", shard="0"}', value: 1}

  - name: Node db0 cannot replicate its eventually consistent writes, db1 cannot hand off, and db2 is only busy
    interval: 1m
    input_series:
      - *scraped
      - {series: 'quorate_eventual_replication_lag_seconds{cluster="shop", instance="db0"}', values: "0+60x20"}
      - {series: 'quorate_eventual_replication_lag_seconds{cluster="shop", instance="db2"}', values: "0.2x20"}
      - {series: 'quorate_eventual_divergent_slots{cluster="shop", instance="db1"}', values: "0x20"}
      - {series: 'quorate_eventual_handoff_slots{cluster="shop", instance="db1"}', values: "1024x20"}
      - {series: 'quorate_eventual_divergent_slots{cluster="shop", instance="db2"}', values: "0x17 9x2"}
      - {series: 'quorate_eventual_handoff_slots{cluster="shop", instance="db2"}', values: "0x20"}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="QuorateEventualReplicationLag", instance="db0"}', value: 1}
          - {labels: '{alertname="QuorateEventualNotConverging", instance="db1"}', value: 1}

  - name: Backups of "new" never succeed, "moved" fails on two leaders in turn, and "fine" fails once and loses a node
    interval: 1m
    input_series:
      - *scraped
      - {series: 'quorate_backup_interval_seconds{cluster="new", instance="db0"}', values: "60x30"}
      - {series: 'quorate_backup_last_success_timestamp_seconds{cluster="new", instance="db0"}', values: "0x30"}
      - {series: 'quorate_backup_interval_seconds{cluster="moved", instance="db0"}', values: "60x14 stale"}
      - {series: 'quorate_backup_interval_seconds{cluster="moved", instance="db1"}', values: "60x30"}
      - {series: 'quorate_backup_last_success_timestamp_seconds{cluster="moved", instance="db0"}', values: "60x14 stale"}
      - {series: 'quorate_backup_last_success_timestamp_seconds{cluster="moved", instance="db1"}', values: "60x30"}
      - {series: 'quorate_backup_failing{cluster="moved", instance="db0"}', values: "0 1x13 stale"}
      - {series: 'quorate_backup_failing{cluster="moved", instance="db1"}', values: "0x15 1x14"}
      - {series: 'quorate_backup_interval_seconds{cluster="fine", instance="db1"}', values: "60x30"}
      - {series: 'quorate_backup_last_success_timestamp_seconds{cluster="fine", instance="db0"}', values: "0+60x4 stale"}
      - {series: 'quorate_backup_last_success_timestamp_seconds{cluster="fine", instance="db1"}', values: "0+60x30"}
      - {series: 'quorate_backup_last_success_timestamp_seconds{cluster="fine", instance="db2"}', values: "0x30"}
      - {series: 'quorate_backup_failing{cluster="fine", instance="db1"}', values: "0x8 1 0x20"}
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="QuorateBackupOverdue", cluster="new"}', value: 1}
          - {labels: '{alertname="QuorateBackupOverdue", cluster="moved"}', value: 1}
          - {labels: '{alertname="QuorateBackupFailing", cluster="moved"}', value: 1}

  - name: A tenth of the etcd requests fail and are slow, while half of the Consul requests are invalid or blocking
    interval: 10s
    input_series:
      - *scraped
      - {series: 'quorate_request_duration_seconds_count{cluster="shop", service="etcd"}', values: "0+100x99"}
      - {series: 'quorate_request_errors_total{cluster="shop", service="etcd", fault="server"}', values: "0+10x99"}
      - {series: 'quorate_request_duration_seconds_bucket{cluster="shop", service="etcd", long_running="false", le="1.0"}', values: "0+90x99"}
      - {series: 'quorate_request_duration_seconds_bucket{cluster="shop", service="etcd", long_running="false", le="10.0"}', values: "0+100x99"}
      - {series: 'quorate_request_duration_seconds_bucket{cluster="shop", service="etcd", long_running="false", le="+Inf"}', values: "0+100x99"}
      - {series: 'quorate_request_duration_seconds_count{cluster="shop", service="consul"}', values: "0+100x99"}
      - {series: 'quorate_request_errors_total{cluster="shop", service="consul", fault="client"}', values: "0+50x99"}
      - {series: 'quorate_request_duration_seconds_bucket{cluster="shop", service="consul", long_running="true", le="10.0"}', values: "0x99"}
      - {series: 'quorate_request_duration_seconds_bucket{cluster="shop", service="consul", long_running="true", le="+Inf"}', values: "0+50x99"}
      - {series: 'quorate_peer_round_trip_seconds_bucket{cluster="shop", peer="1", le="0.25"}', values: "0+5x99"}
      - {series: 'quorate_peer_round_trip_seconds_bucket{cluster="shop", peer="1", le="0.5"}', values: "0+10x99"}
      - {series: 'quorate_peer_round_trip_seconds_bucket{cluster="shop", peer="1", le="+Inf"}', values: "0+10x99"}
      - {series: 'quorate_peer_round_trip_seconds_bucket{cluster="shop", peer="2", le="0.25"}', values: "0+10x99"}
      - {series: 'quorate_peer_round_trip_seconds_bucket{cluster="shop", peer="2", le="+Inf"}', values: "0+10x99"}
    promql_expr_test:
      - expr: count by (alertname, service, peer) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="QuorateRequestsFailing", service="etcd"}', value: 1}
          - {labels: '{alertname="QuorateRequestsSlow", service="etcd"}', value: 1}
          - {labels: '{alertname="QuorateSlowPeer", peer="1"}', value: 1}
