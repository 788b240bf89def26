# Alerts for Prometheus.  They need the job `quorate`, and a label `cluster` at its targets: see prometheus.yml.
#
#   critical   clients are refused, or data is at risk: somebody has to look now
#   warning    the cluster serves, and bears less than it should

groups:
  - name: quorate
    rules:
      # --- clients are refused -----------------------------------------------------------------------
      - alert: QuorateDown
        expr: max by (cluster) (up{job="quorate"}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.cluster }} answers"
          description: "Or Prometheus is not let in: its certificate may have ended."
          runbook: docs/operations.md#a-node-is-down
      - alert: QuorateNoLeader
        expr: max by (cluster, service) (quorate_has_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.service }} of {{ $labels.cluster }} has no leader"
          description: "Nothing can be written. Most of the nodes are down, or cannot reach one another."
          runbook: docs/operations.md#the-quorum-is-lost
      - alert: QuorateDiskFull
        expr: quorate_disk_full == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full"
          description: "The node refuses writes until there is room."
          runbook: docs/operations.md#the-disk-is-full
      - alert: QuorateEtcdFull
        expr: max by (cluster) (quorate_service_value{service="etcd", part="frontend", name="alarm"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "The keys of {{ $labels.cluster }} have reached etcd.quota_bytes"
          description: "Writes are refused until keys are deleted, or their history is compacted."
          runbook: docs/operations.md#the-keys-reach-the-quota
      - alert: QuorateQuotaReached
        expr: max by (cluster, service) (quorate_service_value{service!="etcd", part="frontend", name="alarm"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.service }} of {{ $labels.cluster }} has reached limits.quota_bytes"
          description: "Writes that need room are refused until data is deleted."
          runbook: docs/operations.md#znodes-or-objects-reach-the-quota
      - alert: QuorateDataDiverged
        expr: max by (cluster, service) (quorate_divergent_voters) > 0
        labels: {severity: critical}
        annotations:
          summary: "Nodes of {{ $labels.cluster }} hold different data of {{ $labels.service }}"
          description: "Clients may read what is wrong."
          runbook: docs/operations.md#nodes-hold-different-data

      # --- the cluster serves, and bears less than it should -----------------------------------------
      - alert: QuorateNodeDown
        expr: up{job="quorate"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.cluster }} does not answer"
          description: "The others go on while they are a majority."
          runbook: docs/operations.md#a-node-is-down
      - alert: QuorateNodePartitioned
        expr: |
          quorate_members_connected < sum without (role) (quorate_members)
            unless on (cluster) up{job="quorate"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is connected with {{ $value }} members of {{ $labels.cluster }}, and there are more"
          description: "All nodes that Prometheus knows answer: look at the network between them."
          runbook: docs/operations.md#log-lines
      - alert: QuorateHighApplyLag
        expr: quorate_apply_lag_entries > 10000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} entries of {{ $labels.service }} behind"
          description: "It is too slow for the load, and sends new clients away."
          runbook: docs/operations.md#health-pages
      - alert: QuorateNodeResynced
        expr: sum by (cluster) (increase(quorate_member_resyncs_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "A node of {{ $labels.cluster }} had lost its data, and gets it from the others"
          description: "Is its disk failing?"
          runbook: docs/operations.md#the-data-is-damaged
      - alert: QuorateStalls
        expr: increase(quorate_leader_transfers_total{reason=~"disk|loop"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} stalled, and handed its leadership over"
          description: "Its {{ $labels.reason }} stood still for too long."
          runbook: docs/operations.md#the-machine-stalls
      - alert: QuorateSlowDisk
        expr: quorate_wal_fsync_in_thread == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is slow"
          description: "Writes take as long as a sync of a majority's disks."
          runbook: docs/operations.md#the-machine-stalls
      - alert: QuorateFrequentLeaderChanges
        expr: max by (cluster, service) (increase(quorate_leader_changes_total[10m])) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} of {{ $labels.cluster }} changes its leader again and again"
          description: "Writes pause each time."
          runbook: docs/operations.md#the-machine-stalls
      - alert: QuorateMembershipChangeStuck
        expr: max by (cluster) (quorate_membership_pending_groups) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A change of the members of {{ $labels.cluster }} does not get done"
          description: "`quorate member list` says for which node it waits."
          runbook: docs/operations.md#adding-removing-and-replacing-members
      - alert: QuorateCertificateExpiring
        expr: min by (cluster, instance) (quorate_certificate_expiry_timestamp_seconds) - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"
          description: "Make it again, and copy it there: nothing has to be restarted."
          runbook: docs/deployment.md#2-make-certificates
