# One alert for each alarm that members raise, and three for what no member can say of itself. An alarm is one of the
# cluster, whichever members show it; `raftos status` names the member. Remedies: docs/operations/alarms.md.
groups:
  - name: raftos
    rules:
      - alert: RaftosNoQuorum
        # One member that is cut off says so too, while the others go on.
        expr: min by (job) (raftos_alarm{alarm="NO_QUORUM"}) == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "Nothing can be written: no majority of voters is in reach"
          runbook: docs/operations/alarms.md#no_quorum
      - alert: RaftosCorrupt
        expr: max by (job) (raftos_alarm{alarm="CORRUPT"}) == 1
        labels:
          severity: critical
        annotations:
          summary: "The state of a member is wrong; it does not serve, or nobody knows who errs"
          runbook: docs/operations/alarms.md#corrupt
      - alert: RaftosNoSpace
        expr: max by (job) (raftos_alarm{alarm="NOSPACE"}) == 1
        labels:
          severity: critical
        annotations:
          summary: "The state has reached its quota: only reads and deletes are served"
          runbook: docs/operations/alarms.md#nospace
      - alert: RaftosDiskFull
        expr: max by (job) (raftos_alarm{alarm="DISK_FULL"}) == 1
        labels:
          severity: critical
        annotations:
          summary: "A member cannot write, as its disk is full"
          runbook: docs/operations/alarms.md#disk_full
      - alert: RaftosTrouble
        expr: max by (job) (raftos_alarm{alarm="TROUBLE"}) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "A member cannot write or apply entries"
          runbook: docs/operations/alarms.md#trouble
      - alert: RaftosDown
        expr: max by (job) (raftos_alarm{alarm="DOWN"}) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A member does not answer"
          runbook: docs/operations/alarms.md#down
      - alert: RaftosNoStarts
        expr: max by (job) (raftos_alarm{alarm="NO_STARTS"}) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Tasks cannot be started on a machine"
          runbook: docs/operations/alarms.md#no_starts
      - alert: RaftosNoSpare
        expr: max by (job) (raftos_alarm{alarm="NO_SPARE"}) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "One more failure stops all writes"
          runbook: docs/operations/alarms.md#no_spare
      - alert: RaftosSpaceLow
        expr: max by (job) (raftos_alarm{alarm="SPACE_LOW"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The state holds 90 % of what its quota allows"
          runbook: docs/operations/alarms.md#space_low
      - alert: RaftosLagging
        expr: max by (job) (raftos_alarm{alarm="LAGGING"}) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A member stays behind the others"
          runbook: docs/operations/alarms.md#lagging
      - alert: RaftosClockSkew
        expr: max by (job) (raftos_alarm{alarm="CLOCK_SKEW"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The clock of a member differs from that of the leader"
          runbook: docs/operations/alarms.md#clock_skew
      - alert: RaftosStoreFull
        expr: max by (job) (raftos_alarm{alarm="STORE_FULL"}) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "A member has no room for more files"
          runbook: docs/operations/alarms.md#store_full
      - alert: RaftosFewCopies
        expr: max by (job) (raftos_alarm{alarm="FEW_COPIES"}) == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Files have fewer copies than they are to have"
          runbook: docs/operations/alarms.md#few_copies
      - alert: RaftosDamaged
        expr: max by (job) (raftos_alarm{alarm="DAMAGED"}) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Files were found damaged on the disk of a member"
          runbook: docs/operations/alarms.md#damaged
      - alert: RaftosUnreachable
        expr: up{job=~"raftos.*"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Prometheus does not reach {{ $labels.instance }}"
          runbook: docs/operations/alarms.md#unreachable
      - alert: RaftosNotReady
        expr: raftos_ready == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} runs, and does not serve"
          runbook: docs/operations/alarms.md#not-ready
      - alert: RaftosFault
        expr: increase(raftos_faults[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "A command ended in a bug of raftos on {{ $labels.instance }}"
          runbook: docs/operations/alarms.md#fault
