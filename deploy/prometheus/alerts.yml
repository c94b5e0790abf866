# One alert for each alarm, then those that only Prometheus can detect. Name the scrape job raftos or raftos-SOMETHING.
# The label `node` names the affected member, and docs/operations/alarms.md has the remedies.
#
# Every rule keeps the label `namespace` of targets that have one, because Alertmanager routes by it.
# `or on (...)` covers alarms without a node.
# `unless ... ALERTS` omits a symptom while its cause alerts. The cause's rule must come first, in the same group.
groups:
  - name: raftos
    rules:
      - alert: RaftosNoQuorum
        # The minimum, because a partitioned member raises it while the others still serve.
        expr: min by (namespace, job) (raftos_alarm{alarm="NO_QUORUM"}) == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "No quorum: the cluster cannot accept writes"
          runbook: docs/operations/alarms.md#no_quorum
      - alert: RaftosCorrupt
        expr: >-
          max by (namespace, job, node) (raftos_node_alarm{alarm="CORRUPT"})
          or on (namespace, job) max by (namespace, job) (raftos_alarm{alarm="CORRUPT"}) == 1
        labels:
          severity: critical
        annotations:
          summary: "The state of {{ or $labels.node `a member` }} is corrupt or has diverged"
          runbook: docs/operations/alarms.md#corrupt
      - alert: RaftosNoSpace
        expr: max by (namespace, job) (raftos_alarm{alarm="NOSPACE"}) == 1
        labels:
          severity: critical
        annotations:
          summary: "The state has reached its quota: only reads and deletes work"
          runbook: docs/operations/alarms.md#nospace
      - alert: RaftosDiskFull
        expr: >-
          max by (namespace, job, node) (raftos_node_alarm{alarm="DISK_FULL"})
          or on (namespace, job) max by (namespace, job) (raftos_alarm{alarm="DISK_FULL"}) == 1
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ or $labels.node `a member` }} is full"
          runbook: docs/operations/alarms.md#disk_full
      - alert: RaftosDiskLow
        expr: >-
          max by (namespace, job, node) (raftos_node_alarm{alarm="DISK_LOW"})
          or on (namespace, job) max by (namespace, job) (raftos_alarm{alarm="DISK_LOW"}) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ or $labels.node `a member` }} is nearly full"
          runbook: docs/operations/alarms.md#disk_low
      - alert: RaftosSlowDisk
        expr: >-
          max by (namespace, job, node) (raftos_node_alarm{alarm="SLOW_DISK"})
          or on (namespace, job) max by (namespace, job) (raftos_alarm{alarm="SLOW_DISK"}) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ or $labels.node `a member` }} is slow"
          runbook: docs/operations/alarms.md#slow_disk
      - alert: RaftosTrouble
        expr: >-
          max by (namespace, job, node) (raftos_node_alarm{alarm="TROUBLE"})
          or on (namespace, job) max by (namespace, job) (raftos_alarm{alarm="TROUBLE"}) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Entries cannot be written or applied on {{ or $labels.node `a member` }}"
          runbook: docs/operations/alarms.md#trouble
      - alert: RaftosRestarting
        # The member tells crashes from rollouts. The ranges bridge its outages and changes of address.
        expr: >-
          max by (namespace, job, node) (max_over_time(raftos_warning{warning="RESTARTS"}[15m]))
          and max by (namespace, job, node) (max_over_time(raftos_member_start_time_seconds[15m]))
          > min by (namespace, job, node) (min_over_time(raftos_member_start_time_seconds[15m]))
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.node }} keeps restarting"
          runbook: docs/operations/alarms.md#restarts
      - alert: RaftosPartitioned
        expr: >-
          count by (namespace, job, node) (raftos_link_up == 0 and on (namespace, job, instance) raftos_has_quorum == 0)
          and on (namespace, job) raftos_is_leader == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.node }} is running, but cut off from the leader"
          runbook: docs/operations/alarms.md#no_link
      - alert: RaftosNoLink
        # Both ends report it, so both are running.
        expr: count by (namespace, job, link) (raftos_link_up == 0 and on (namespace, job, instance) raftos_has_quorum == 1) == 2
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.link }} are running, but not connected"
          runbook: docs/operations/alarms.md#no_link
      - alert: RaftosElections
        expr: >-
          max by (namespace, job) (raftos_warning{warning="ELECTIONS"})
          unless on (namespace, job) ALERTS{alertname="RaftosRestarting"}
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The cluster keeps electing leaders"
          runbook: docs/operations/alarms.md#elections
      - alert: RaftosDown
        expr: >-
          (max by (namespace, job, node) (raftos_node_alarm{alarm="DOWN"})
          or on (namespace, job) max by (namespace, job) (raftos_alarm{alarm="DOWN"}) == 1)
          unless on (namespace, job, node) ALERTS{alertname=~"RaftosRestarting|RaftosPartitioned"}
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ or $labels.node `A member` }} is down"
          runbook: docs/operations/alarms.md#down
      - alert: RaftosNoStarts
        expr: >-
          max by (namespace, job, node) (raftos_node_alarm{alarm="NO_STARTS"})
          or on (namespace, job) max by (namespace, job) (raftos_alarm{alarm="NO_STARTS"}) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ or $labels.node `A node` }} cannot start tasks"
          runbook: docs/operations/alarms.md#no_starts
      - alert: RaftosSuspended
        expr: max by (namespace, job) (raftos_alarm{alarm="SUSPENDED"}) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A service's owner may no longer run tasks"
          runbook: docs/operations/alarms.md#suspended
      - alert: RaftosNoSpare
        expr: >-
          max by (namespace, job) (raftos_alarm{alarm="NO_SPARE"}) == 1
          unless on (namespace, job) (ALERTS{alertname=~"RaftosRestarting|RaftosPartitioned"}
          unless on (namespace, job) ALERTS{alertname="RaftosDown"})
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "One more failure stops all writes"
          runbook: docs/operations/alarms.md#no_spare
      - alert: RaftosSpaceLow
        expr: max by (namespace, job) (raftos_alarm{alarm="SPACE_LOW"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The state has reached 90 % of its quota"
          runbook: docs/operations/alarms.md#space_low
      - alert: RaftosLagging
        expr: >-
          (max by (namespace, job, node) (raftos_node_alarm{alarm="LAGGING"})
          or on (namespace, job) max by (namespace, job) (raftos_alarm{alarm="LAGGING"}) == 1)
          unless on (namespace, job, node) ALERTS{alertname=~"RaftosDiskFull|RaftosSlowDisk|RaftosPartitioned"}
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ or $labels.node `A member` }} lags behind the leader"
          runbook: docs/operations/alarms.md#lagging
      - alert: RaftosOverloaded
        expr: >-
          (max by (namespace, job, node) (raftos_node_alarm{alarm="OVERLOADED"})
          or on (namespace, job) max by (namespace, job) (raftos_alarm{alarm="OVERLOADED"}) == 1)
          unless on (namespace, job, node) ALERTS{alertname="RaftosSlowDisk"}
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ or $labels.node `A member` }} delays or rejects requests"
          runbook: docs/operations/alarms.md#overloaded
      - alert: RaftosClockSkew
        expr: >-
          max by (namespace, job, node) (raftos_node_alarm{alarm="CLOCK_SKEW"})
          or on (namespace, job) max by (namespace, job) (raftos_alarm{alarm="CLOCK_SKEW"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The clock of {{ or $labels.node `a member` }} differs from the others'"
          runbook: docs/operations/alarms.md#clock_skew
      - alert: RaftosStoreFull
        expr: >-
          (max by (namespace, job, node) (raftos_node_alarm{alarm="STORE_FULL"})
          or on (namespace, job) max by (namespace, job) (raftos_alarm{alarm="STORE_FULL"}) == 1)
          unless on (namespace, job, node) ALERTS{alertname="RaftosDiskFull"}
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ or $labels.node `A member` }} has no space for file contents"
          runbook: docs/operations/alarms.md#store_full
      - alert: RaftosColdTier
        expr: >-
          max by (namespace, job, node) (raftos_node_alarm{alarm="COLD_TIER"})
          or on (namespace, job) max by (namespace, job) (raftos_alarm{alarm="COLD_TIER"}) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The cold disk of {{ or $labels.node `a member` }} is offline, full or failing"
          runbook: docs/operations/alarms.md#cold_tier
      - alert: RaftosSecretKey
        expr: >-
          max by (namespace, job, node) (raftos_node_alarm{alarm="SECRET_KEY"})
          or on (namespace, job) max by (namespace, job) (raftos_alarm{alarm="SECRET_KEY"}) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The cluster secret of {{ or $labels.node `a member` }} does not open the stored secrets"
          runbook: docs/operations/alarms.md#secret_key
      - alert: RaftosFewCopies
        expr: >-
          max by (namespace, job, node) (raftos_node_alarm{alarm="FEW_COPIES"})
          or on (namespace, job) max by (namespace, job) (raftos_alarm{alarm="FEW_COPIES"}) == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Files have too few replicas: {{ or $labels.node `a member` }} is missing some"
          runbook: docs/operations/alarms.md#few_copies
      - alert: RaftosDamaged
        expr: >-
          max by (namespace, job, node) (raftos_node_alarm{alarm="DAMAGED"})
          or on (namespace, job) max by (namespace, job) (raftos_alarm{alarm="DAMAGED"}) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ or $labels.node `A member` }} has damaged chunks"
          runbook: docs/operations/alarms.md#damaged
      - alert: RaftosUnreachable
        # `topk` selects the last member that had this address.
        expr: >-
          (topk by (namespace, job, instance) (1, max_over_time(raftos_member_start_time_seconds[1d]))
          and on (namespace, job, instance) up{job=~"raftos.*"} == 0
          or on (namespace, job, instance) up{job=~"raftos.*"} == 0)
          unless on (namespace, job, node) ALERTS{alertname="RaftosRestarting"}
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Prometheus cannot scrape {{ or $labels.node $labels.instance }}"
          runbook: docs/operations/alarms.md#unreachable
      - alert: RaftosNotReady
        expr: >-
          (raftos_member_start_time_seconds and on (namespace, job, instance) raftos_ready == 0
          or on (namespace, job, instance) raftos_ready == 0)
          unless on (namespace, job, node) ALERTS{alertname=~"RaftosDiskFull|RaftosSlowDisk|RaftosPartitioned"}
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ or $labels.node $labels.instance }} is running but not ready"
          runbook: docs/operations/alarms.md#not-ready
      - alert: RaftosFault
        expr: >-
          raftos_member_start_time_seconds and on (namespace, job, instance) increase(raftos_faults_total[1h]) > 0
          or on (namespace, job, instance) increase(raftos_faults_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "A command hit a bug in raftos on {{ or $labels.node $labels.instance }}"
          runbook: docs/operations/alarms.md#fault
      - alert: RaftosServiceDown
        expr: max by (namespace, job, service_name) (raftos_service_down) == 1
        labels:
          severity: critical
        annotations:
          summary: "The service {{ $labels.service_name }} has no healthy instance"
          runbook: docs/operations/alarms.md#service_down
      - alert: RaftosSharedUid
        expr: >-
          max by (namespace, job, node) (raftos_node_alarm{alarm="SHARED_UID"})
          or on (namespace, job) max by (namespace, job) (raftos_alarm{alarm="SHARED_UID"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ or $labels.node `A node` }} runs the tasks of all users under one uid"
          runbook: docs/operations/alarms.md#shared_uid
      - alert: RaftosTriggerFailed
        expr: max by (namespace, job, trigger) (raftos_trigger_failed) == 1
        labels:
          severity: warning
        annotations:
          summary: "The trigger {{ $labels.trigger }} has failed or cannot run"
          runbook: docs/operations/alarms.md#trigger_failed
      - alert: RaftosBackupOverdue
        expr: max by (namespace, job) (raftos_alarm{alarm="BACKUP_OVERDUE"}) == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "No backup has completed within the maximum age"
          runbook: docs/operations/alarms.md#backup_overdue
      - alert: RaftosBackupOld
        # A cluster that has never had a backup does not alert. Weekly backups get a day to spare.
        expr: time() - (max by (namespace, job) (raftos_backup_last_success_timestamp_seconds) > 0) > 8 * 86400
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The newest backup is more than eight days old"
          runbook: docs/operations/alarms.md#backup_overdue
      - alert: RaftosBackupDamaged
        expr: max by (namespace, job) (raftos_warning{warning="BACKUP_DAMAGED"}) == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "A backup target is damaged"
          runbook: docs/operations/alarms.md#backup_damaged
      - alert: RaftosBackupRepaired
        # A retried backup job can repair the damage before the rule above fires.
        expr: >-
          time() - (max by (namespace, job) (raftos_backup_last_damage_timestamp_seconds) > 0) < 86400
          unless on (namespace, job) raftos_warning{warning="BACKUP_DAMAGED"}
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A backup target needed a repair within the last day"
          runbook: docs/operations/alarms.md#backup_damaged
      - alert: RaftosTokenExpiring
        expr: max by (namespace, job) (raftos_warning{warning="TOKEN_EXPIRING"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A token that work depends on expires within two weeks; raftos status names it"
          runbook: docs/operations/alarms.md#token_expiring
      - alert: RaftosCertificate
        expr: max by (namespace, job, node) (raftos_warning{warning="CERTIFICATE"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Your certificate on {{ $labels.node }} expires soon or cannot be used"
          runbook: docs/operations/alarms.md#certificate
      - alert: RaftosReceiverFailing
        expr: max by (namespace, job, node) (raftos_warning{warning="RECEIVER_FAILING"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A member cannot deliver to alarm_webhook or heartbeat_url; raftos status says why"
          runbook: docs/operations/alarms.md#receiver_failing
      - alert: RaftosQuotaLow
        expr: max by (namespace, job) (raftos_warning{warning="QUOTA_LOW"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A quota is 90% used; raftos status names it"
          runbook: docs/operations/alarms.md#quota_low
      - alert: RaftosAgentDown
        expr: min by (namespace, job, node) (raftos_agent_up) == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The agent {{ $labels.node }} is down"
          runbook: docs/operations/alarms.md#agent-down
      - alert: RaftosClusterDown
        expr: max by (namespace, job) (up{job=~"raftos.*"}) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No member can be scraped"
          runbook: docs/operations/alarms.md#cluster-down
      - alert: RaftosTargetsMissing
        expr: >-
          (max by (namespace, job) (max_over_time(up{job=~"raftos.*"}[1d])) unless max by (namespace, job) (up))
          or on () absent(up{job=~"raftos.*"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Service discovery finds no member"
          runbook: docs/operations/alarms.md#cluster-down
