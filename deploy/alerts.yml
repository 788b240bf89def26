# Prometheus alerting rules. They require a job named `quorate` whose targets have a `cluster` label: see prometheus.yml.
#
#   critical   requests fail or data is at risk: respond immediately
#   warning    the cluster is available but degraded

groups:
  - name: quorate
    rules:
      # --- critical ----------------------------------------------------------------------------------
      - alert: QuorateDown
        expr: max by (cluster) (up{job="quorate"}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No node of cluster {{ $labels.cluster }} can be scraped"
          description: "The nodes may be down. If they are running, check the network and the client certificate of Prometheus."
          runbook: docs/operations/troubleshoot.md#a-node-is-down
      # A target that service discovery has dropped has no `up` series, so no other alert can fire. The first part names
      # a cluster that has vanished, even beside others. The second part needs no history.
      - alert: QuorateTargetsMissing
        expr: |
          (max by (cluster) (last_over_time(up{job="quorate"}[1d])) unless on (cluster) up{job="quorate"})
            or absent(last_over_time(up{job="quorate"}[1d]))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus has no targets for {{ with $labels.cluster }}cluster {{ . }}{{ else }}the job quorate{{ end }}"
          description: "The nodes may have been deleted, or service discovery does not find them. No other alert can fire."
          runbook: docs/operations/troubleshoot.md#prometheus-has-no-targets
      - alert: QuorateNoLeader
        expr: max by (cluster, service) (quorate_has_leader{shard=""}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Service {{ $labels.service }} in cluster {{ $labels.cluster }} has no leader"
          description: "All writes fail. A majority of the nodes may be down, partitioned or without a working disk."
          runbook: docs/operations/troubleshoot.md#the-cluster-has-no-leader
      # A node without data has no groups, so it exports no quorate_has_leader.
      - alert: QuorateNoMembers
        expr: max by (cluster) (quorate_state{state="member"}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No running node of cluster {{ $labels.cluster }} has any data"
          description: "All requests fail. The volumes may be lost or not mounted, or the cluster may never have formed."
          runbook: docs/operations/troubleshoot.md#volumes-are-lost
      # The cluster ID has changed, and no recovery or restore has created the current one.
      - alert: QuorateClusterReplaced
        expr: |
          count by (cluster) (count by (cluster, id) (last_over_time(quorate_cluster_info[1h]))) > 1
            and on (cluster) (
              quorate_cluster_info unless on (cluster, id) last_over_time(quorate_cluster_info{recovered="true"}[1h])
            )
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The nodes of cluster {{ $labels.cluster }} have formed a new, empty cluster"
          description: "The cluster ID has changed, probably because they started without their data and without `join = true`. Clients see none of their data."
          runbook: docs/operations/troubleshoot.md#volumes-are-lost
      - alert: QuorateServiceFailing
        expr: quorate_service_failing == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot serve {{ $labels.service }}"
          description: "Its listener or its worker processes cannot start. Run `quorate doctor`, and read the node's log."
          runbook: docs/operations/troubleshoot.md#a-node-cannot-serve-a-service
      - alert: QuorateCredentialsMissing
        expr: quorate_condition{code="credentials_missing"} > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses all {{ $labels.subject }} clients"
          description: "The cluster requires a credential that this node has no setting for. `quorate status` shows the line to add."
          runbook: docs/operations/troubleshoot.md#a-node-lacks-a-required-credential
      - alert: QuorateShardNoLeader
        expr: |
          max by (cluster, service, shard) (quorate_shard_known)
            unless on (cluster, service, shard) quorate_has_leader == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Shard {{ $labels.shard }} of {{ $labels.service }} in cluster {{ $labels.cluster }} has no leader"
          description: "Requests for its objects fail. A majority of its replicas may be down or partitioned."
          runbook: docs/operations/troubleshoot.md#the-cluster-has-no-leader
      # The last known expiry counts, because Prometheus cannot scrape a node whose admin certificate has expired.
      - alert: QuorateCertificateExpired
        expr: |
          min by (cluster, instance) (last_over_time(quorate_certificate_expiry_timestamp_seconds[1h])) < time()
            or min by (cluster, instance) (
              last_over_time(quorate_ca_expiry_timestamp_seconds{kind!="first_trusted"}[1h])
            ) < time()
        labels: {severity: critical}
        annotations:
          summary: "A certificate or CA of {{ $labels.instance }} has expired"
          description: "New connections fail. Install valid certificates. No restart is needed."
          runbook: docs/operations/troubleshoot.md#certificates-are-refused-or-have-expired
      - alert: QuorateTransactionStuck
        expr: time() - max by (cluster, service, shard) (quorate_prepared_deadline_timestamp_seconds > 0) > 60
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Shard {{ $labels.shard }} in cluster {{ $labels.cluster }} has an overdue prepared transaction"
          description: "Its objects stay locked until this shard and the transaction's primary shard both have a leader."
          runbook: docs/operations/troubleshoot.md#the-cluster-has-no-leader
      - alert: QuorateDiskHung
        expr: quorate_disk_hung == 1
        labels: {severity: critical}
        annotations:
          summary: "Disk hung on {{ $labels.instance }}"
          description: "An fsync does not return. The node serves no writes and does not count toward a quorum."
          runbook: docs/operations/troubleshoot.md#a-disk-hangs
      - alert: QuorateDiskLow
        expr: quorate_disk_low == 1
        labels: {severity: warning}
        annotations:
          summary: "Disk nearly full on {{ $labels.instance }}"
          description: "The node will soon reject writes. Delete data or grow the volume."
          runbook: docs/operations/troubleshoot.md#the-disk-is-full
      - alert: QuorateDiskFull
        expr: quorate_disk_full == 1
        labels: {severity: critical}
        annotations:
          summary: "Disk full on {{ $labels.instance }}"
          description: "The node rejects writes until disk space is freed."
          runbook: docs/operations/troubleshoot.md#the-disk-is-full
      - alert: QuorateOutOfDescriptors
        expr: quorate_condition{code="out_of_descriptors"} > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is out of file descriptors"
          description: "The node rejects writes until it can open its next WAL segment."
          runbook: docs/operations/troubleshoot.md#too-many-open-files
      - alert: QuorateQuotaReached
        expr: max by (cluster, service) (quorate_quota_used_bytes / quorate_quota_limit_bytes) >= 1
        labels: {severity: critical}
        annotations:
          summary: "Service {{ $labels.service }} in cluster {{ $labels.cluster }} has reached its storage quota"
          description: "Writes that add data are rejected until space is freed. Run `quorate doctor` for the remedy."
          runbook: docs/operations/troubleshoot.md#a-quota-is-reached
      - alert: QuorateEtcdAlarmRaised
        expr: max by (cluster) (quorate_condition{code="alarm_raised"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "A client has raised an etcd alarm in cluster {{ $labels.cluster }}"
          description: "Requests are rejected until the alarm is cleared with `etcdctl alarm disarm`."
          runbook: docs/operations/troubleshoot.md#a-quota-is-reached
      - alert: QuorateNewerData
        expr: max by (cluster) (quorate_condition{code="newer_data"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "Data in cluster {{ $labels.cluster }} needs object code that was rolled back"
          description: "Requests for that data fail until the newer code is deployed again."
          runbook: docs/operations/troubleshoot.md#a-release-of-the-object-code-needs-attention
      - alert: QuorateRequestsFailing
        expr: |
          sum by (cluster, service) (rate(quorate_request_errors_total{fault="server"}[2m]))
            / sum by (cluster, service) (rate(quorate_request_duration_seconds_count[2m])) > 0.05
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the {{ $labels.service }} requests in cluster {{ $labels.cluster }} fail"
          description: "These are server errors. Run `quorate doctor`, and see the codes in quorate_request_errors_total."
          runbook: docs/operations/monitor.md#requests-fail
      - alert: QuorateDataDiverged
        expr: max by (cluster, service, shard) (quorate_divergent_voters) > 0
        labels: {severity: critical}
        annotations:
          summary: "Replicas of service {{ $labels.service }} in cluster {{ $labels.cluster }} have diverged"
          description: "Clients may read incorrect data."
          runbook: docs/operations/troubleshoot.md#nodes-hold-different-data
      - alert: QuorateHistoryLost
        expr: max by (cluster) (quorate_condition{code="history_lost"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "A voter in cluster {{ $labels.cluster }} returned with fewer entries than it had acknowledged"
          description: "Its disk was rolled back or has lost writes. Run `quorate doctor` to find the node."
          runbook: docs/operations/disaster-recovery.md#a-voter-has-lost-acknowledged-entries
      - alert: QuorateHistoryConflict
        expr: max by (cluster) (quorate_condition{code="history_conflict"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "Nodes of cluster {{ $labels.cluster }} have committed conflicting entries"
          description: "Do not wipe the unready node. It may hold the only copy of acknowledged writes."
          runbook: docs/operations/disaster-recovery.md#committed-entries-conflict
      # The timestamp is 0 until a backup succeeds. Every node exports it, so the alert survives a failover.
      - alert: QuorateBackupOverdue
        expr: |
          time() - max by (cluster) (quorate_backup_last_success_timestamp_seconds)
            > 2 * max by (cluster) (quorate_backup_interval_seconds)
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.cluster }} has no recent backup"
          description: "No scheduled backup has succeeded for two intervals. Run `quorate status` to see why."
          runbook: docs/operations/troubleshoot.md#backups-fail

      # --- warning -----------------------------------------------------------------------------------
      - alert: QuorateNodeDown
        expr: up{job="quorate"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} in cluster {{ $labels.cluster }} cannot be scraped"
          description: "It may be down or unreachable. The cluster stays available while the remaining nodes form a quorum."
          runbook: docs/operations/troubleshoot.md#a-node-is-down
      - alert: QuorateNodePartitioned
        expr: |
          quorate_members_connected < sum without (role) (quorate_members)
            unless on (cluster) (up{job="quorate"} == 0 or quorate_disk_hung == 1)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is connected to only {{ $value }} members of cluster {{ $labels.cluster }}"
          description: "Prometheus can scrape every node, so check the network between the nodes."
          runbook: docs/operations/troubleshoot.md#nodes-cannot-connect-to-each-other
      - alert: QuorateNodeNotReady
        expr: quorate_ready == 0 unless on (cluster, instance) quorate_condition{code="no_service"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} in cluster {{ $labels.cluster }} is not ready"
          description: "Do not restart another node. The metric quorate_condition and `quorate doctor` give the reason."
          runbook: docs/operations/troubleshoot.md#a-node-is-not-ready
      - alert: QuorateCredentialsDiffer
        expr: quorate_condition{code="credentials_differ"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is more open to {{ $labels.subject }} clients than its peers"
          description: "Another member requires a credential that this node does not. Give all nodes the same settings."
          runbook: docs/operations/troubleshoot.md#a-node-lacks-a-required-credential
      - alert: QuorateUsersNotEnabled
        expr: max by (cluster) (quorate_condition{code="users_not_enabled"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "etcd in cluster {{ $labels.cluster }} serves only operators"
          description: "The cluster requires users, but authentication is off. Run `quorate auth enable`."
          runbook: docs/operations/troubleshoot.md#etcd-serves-only-operators
      - alert: QuorateConnectionLimitReached
        expr: quorate_condition{code="connection_limit_reached"} > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has reached its connection limit for {{ $labels.subject }}"
          description: "Each new connection is refused, or evicts another one."
          runbook: docs/operations/troubleshoot.md#the-connection-limit-is-reached
      - alert: QuorateQuotaNearlyReached
        expr: max by (cluster, service) (quorate_quota_used_bytes / quorate_quota_limit_bytes) >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Service {{ $labels.service }} in cluster {{ $labels.cluster }} uses {{ $value | humanizePercentage }} of its storage quota"
          description: "Delete data or raise the quota before writes are rejected."
          runbook: docs/operations/troubleshoot.md#a-quota-is-reached
      - alert: QuorateReplicaLagging
        expr: quorate_condition{code="lagging"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lags behind its peers in {{ $labels.subject }}"
          description: "Its reads are stale or slow. Check the node's network, disk and CPU."
          runbook: docs/operations/troubleshoot.md#a-node-is-not-ready
      - alert: QuorateHighApplyLag
        expr: quorate_apply_lag_entries > 10000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} unapplied entries for service {{ $labels.service }}"
          description: "The node cannot keep up with the load. It fails its readiness check if it stays behind its peers."
          runbook: docs/operations/troubleshoot.md#a-node-is-not-ready
      - alert: QuorateEventualReplicationLag
        expr: quorate_eventual_replication_lag_seconds > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has eventually consistent writes that a replica has not confirmed for {{ $value | humanizeDuration }}"
          description: "Clients may read stale data. Writes that only this node holds are lost if its disk fails."
          runbook: docs/operations/troubleshoot.md#eventual-replicas-do-not-converge
      - alert: QuorateEventualNotConverging
        expr: quorate_eventual_divergent_slots + quorate_eventual_handoff_slots > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} slots of eventually consistent objects that await repair or handoff"
          description: "Anti-entropy cannot finish, usually because a replica is down or partitioned."
          runbook: docs/operations/troubleshoot.md#eventual-replicas-do-not-converge
      - alert: QuorateNodeResynced
        expr: sum by (cluster) (increase(quorate_member_resyncs_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "A node in cluster {{ $labels.cluster }} lost its data and started a resync from its peers"
          description: "Check the node's disk for failures."
          runbook: docs/operations/troubleshoot.md#data-is-corrupt-or-lost
      - alert: QuorateStalls
        expr: increase(quorate_leader_transfers_total{reason=~"fsync|loop"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} stalled and transferred its leadership"
          description: "Its fsyncs or its event loop took too long (reason: {{ $labels.reason }}). A lack of CPU time can cause either."
          runbook: docs/operations/troubleshoot.md#leaders-change-often-or-writes-are-slow
      - alert: QuorateRequestsSlow
        expr: |
          histogram_quantile(0.99, sum by (cluster, service, le) (
            rate(quorate_request_duration_seconds_bucket{long_running="false", operation!="other"}[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "1% of the {{ $labels.service }} requests in cluster {{ $labels.cluster }} take longer than {{ $value | humanizeDuration }}"
          description: "Check the disks, the CPU usage and the round-trip times between the nodes."
          runbook: docs/operations/monitor.md#requests-are-slow
      - alert: QuorateSlowPeer
        expr: histogram_quantile(0.9, rate(quorate_peer_round_trip_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Round trips from {{ $labels.instance }} to node {{ $labels.peer }} take up to {{ $value | humanizeDuration }}"
          description: "The network or one of the two nodes may be overloaded, or a catch-up may fill the link. Writes slow down, and elections become likely."
          runbook: docs/operations/monitor.md#requests-are-slow
      - alert: QuorateSlowFsync
        expr: quorate_wal_fsync_in_thread == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "High WAL fsync latency on {{ $labels.instance }}"
          description: "The disk may be slow, or the node may lack CPU time. Write latency may increase."
          runbook: docs/operations/troubleshoot.md#leaders-change-often-or-writes-are-slow
      - alert: QuorateFrequentLeaderChanges
        expr: max by (cluster, service) (increase(quorate_leader_changes_total[10m])) > 3
        labels: {severity: warning}
        annotations:
          summary: "Frequent leader changes for service {{ $labels.service }} in cluster {{ $labels.cluster }}"
          description: "Writes pause during each election."
          runbook: docs/operations/troubleshoot.md#leaders-change-often-or-writes-are-slow
      - alert: QuorateReleaseNeedsAttention
        expr: max by (cluster, code) (quorate_condition{code=~"code_superseded|rollback_incomplete|access_unconfirmed"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Cluster {{ $labels.cluster }} reports {{ $labels.code }} for its object code"
          description: "A node has old code, or a rollback is unfinished. Run `quorate doctor` for the remedy."
          runbook: docs/operations/troubleshoot.md#a-release-of-the-object-code-needs-attention
      - alert: QuorateMigrationFailed
        expr: max by (cluster) (quorate_failed_migrations) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Objects cannot be migrated in cluster {{ $labels.cluster }}"
          description: "Their requests fail. `quorate status` names the first ones."
          runbook: docs/guides/object-repair.md#repair-a-failed-migration
      - alert: QuorateDeadLetters
        expr: sum by (cluster) (max by (cluster, shard) (quorate_dead_letters)) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Tasks failed permanently in cluster {{ $labels.cluster }}"
          description: "Run `quorate task list --state failed`, and retry or cancel them."
          runbook: docs/guides/object-tasks.md#failed-tasks
      - alert: QuorateTasksFailing
        expr: sum by (cluster) (max by (cluster, shard) (quorate_failing_tasks)) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Tasks keep failing in cluster {{ $labels.cluster }}: {{ $value }}"
          description: "Run `quorate task list --state failing` to see their objects and errors."
          runbook: docs/guides/object-tasks.md#get-an-alert
      - alert: QuorateTasksOverdue
        expr: sum by (cluster) (max by (cluster, shard) (quorate_overdue_tasks)) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Tasks are overdue in cluster {{ $labels.cluster }}: {{ $value }}"
          description: "Run `quorate task list --state overdue` and `quorate doctor`."
          runbook: docs/guides/object-tasks.md#get-an-alert
      # Every node reports every queue, but an unready node may have old data. These rules have no `for`, which would
      # start again whenever a queue moves between its own series and queue="(other)".
      - alert: QuorateQueueBacklogOld
        expr: |
          max by (cluster, queue) (
            quorate_queue_oldest_age_seconds and on (cluster, instance) min_over_time(quorate_ready[2m]) == 1
          ) > 900
        labels: {severity: warning}
        annotations:
          summary: "A job of queue {{ $labels.queue }} in cluster {{ $labels.cluster }} has waited for {{ $value | humanizeDuration }}"
          description: "The workers are too few, stuck or absent. Run `quorate queue list`."
          runbook: docs/operations/troubleshoot.md#a-queue-has-an-old-backlog
      - alert: QuorateQueueWithoutWorkers
        expr: |
          max by (cluster, queue) (
            quorate_queue_unattended_seconds and on (cluster, instance) min_over_time(quorate_ready[2m]) == 1
          ) > 300
        labels: {severity: warning}
        annotations:
          summary: "No worker takes the jobs of queue {{ $labels.queue }} in cluster {{ $labels.cluster }}"
          description: "Function jobs need `quorate worker`, and plain jobs need a program that calls `get`."
          runbook: docs/operations/troubleshoot.md#a-queue-has-no-workers
      - alert: QuorateQueueDeadLetters
        expr: |
          max by (cluster, queue) (
            quorate_queue_jobs{state="dead"} and on (cluster, instance) min_over_time(quorate_ready[2m]) == 1
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: "Dead letters in queue {{ $labels.queue }} in cluster {{ $labels.cluster }}: {{ $value }}"
          description: "Run `quorate queue dead`, and retry or discard them."
          runbook: docs/operations/troubleshoot.md#a-queue-has-dead-letters
      - alert: QuorateConsulAgentsFailed
        expr: max by (cluster) (quorate_failed_client_agents) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Failed Consul agents in cluster {{ $labels.cluster }}: {{ $value }}"
          description: "Their services are critical, and their sessions have ended. Run `consul members` to find the hosts."
          runbook: docs/operations/troubleshoot.md#a-consul-agent-has-failed
      - alert: QuorateMembershipChangeStuck
        expr: max by (cluster) (quorate_membership_pending_groups) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A membership change in cluster {{ $labels.cluster }} is stuck"
          description: "Run `quorate member list` to see which node it is waiting for."
          runbook: docs/operations/members.md#a-membership-change-is-stuck
      # The range bridges the gap that a restart or a failover leaves between two failures.
      - alert: QuorateBackupFailing
        expr: max by (cluster) (max_over_time(quorate_backup_failing[3m])) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Scheduled backups of cluster {{ $labels.cluster }} are failing"
          description: "A node cannot list, save or delete backups. Run `quorate status` to see why."
          runbook: docs/operations/troubleshoot.md#backups-fail
      - alert: QuorateCertificateExpiring
        expr: min by (cluster, instance) (quorate_certificate_expiry_timestamp_seconds) - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Issue a new certificate and copy it to the node. No restart is needed."
          runbook: docs/operations/tls.md#renew-a-certificate
      - alert: QuorateCaExpiring
        expr: min by (cluster, instance) (quorate_ca_expiry_timestamp_seconds) - time() < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: "A root or intermediate CA of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Rotate the CA, which involves every client, or stop trusting it if nothing uses it."
          runbook: docs/operations/tls.md#rotate-the-certificate-authority
      - alert: QuorateRevocationListOutdated
        expr: min by (cluster, instance) (quorate_crl_next_update_timestamp_seconds) - time() < 6 * 3600
        labels: {severity: warning}
        annotations:
          summary: "The revocation list of {{ $labels.instance }} is outdated, or will be within 6 hours"
          description: "The list still applies, but may lack recent revocations. Install the CA's newest list."
          runbook: docs/operations/tls.md#revoke-a-certificate
      # A node may read a certificate before its key has been copied, and tries again five seconds later.
      - alert: QuorateTlsReloadFailed
        expr: max by (cluster, instance) (quorate_tls_reload_failed) == 1
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} refuses its TLS files"
          description: "It keeps the previous ones, but may not start again. Run `quorate doctor` to see why."
          runbook: docs/operations/troubleshoot.md#certificates-are-refused-or-have-expired
