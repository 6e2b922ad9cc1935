# Alerting rules for Prometheus. They expect that all nodes and mounts are scraped by a job named `globalfs`.
groups:
  - name: globalfs
    rules:
      - alert: GlobalfsProcessDown
        expr: up{job="globalfs"} == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} does not answer. Start the node or mount there, and read its log."
      - alert: GlobalfsNoPrimary
        # A node's series vanish with it, so the replicas that a silent node last had count as 0.
        expr: >-
          max by (group) (
            globalfs_replica_is_primary
            or (0 * last_over_time(globalfs_replica_is_primary[1d]) and on (instance) up{job="globalfs"} == 0)
          ) == 0
        for: 1m
        annotations:
          summary: "Group {{ $labels.group }} has no primary and accepts no updates. Start the voters that `globalfs status` shows as down."
      - alert: GlobalfsLinkDown
        expr: count by (peer) (globalfs_link_up == 0)
        for: 1m
        annotations:
          summary: "{{ $value }} nodes cannot reach {{ $labels.peer }}. If it is running, check that UDP is open in both directions."
      - alert: GlobalfsBucketFails
        # Only a region's first node probes its bucket. While that node is silent, its last result counts.
        expr: >-
          min by (region) (
            globalfs_bucket_up
            or (last_over_time(globalfs_bucket_up[1d]) and on (instance) up{job="globalfs"} == 0)
          ) == 0
        for: 1m
        annotations:
          summary: "The bucket of {{ $labels.region }} is failing. `globalfs status` shows the reason."
      - alert: GlobalfsMountBucketFails
        # The metric returns to 1 whenever the mount tries again.
        expr: min by (instance, region) (min_over_time(globalfs_mount_bucket_up[2m])) == 0
        for: 3m
        annotations:
          summary: "The mount {{ $labels.instance }} cannot use the bucket of {{ $labels.region }}. The mount's log shows the reason."
      - alert: GlobalfsRegionLags
        expr: max by (region) (globalfs_region_lag_seconds) > 60
        annotations:
          summary: "Region {{ $labels.region }} is {{ $value | humanizeDuration }} behind. Check its nodes and links."
      - alert: GlobalfsCopiesFail
        expr: sum by (region) (globalfs_copies_failed) > 0
        for: 10m
        annotations:
          summary: "Blobs cannot be copied to {{ $labels.region }}. `globalfs data status` lists the files and the reasons."
      - alert: GlobalfsReplicaDiverged
        expr: globalfs_replica_is_quarantined == 1
        annotations:
          summary: "Group {{ $labels.group }} has diverged on {{ $labels.instance }}. Check that machine's disk and memory."
      - alert: GlobalfsReplicaHalted
        expr: globalfs_replica_halted_index > 0
        annotations:
          summary: >-
            {{ $labels.node }} cannot execute entry {{ $value | printf "%.0f" }} ({{ $labels.operation }}) of group
            {{ $labels.group }}. `globalfs status` shows what to do.
      - alert: GlobalfsClockWrong
        expr: abs(globalfs_node_clock_skew_seconds) > 10
        for: 1m
        annotations:
          summary: "The clock of {{ $labels.node }} is off by {{ $value | humanizeDuration }}. Correct it, then restart the node."
      - alert: GlobalfsGroupTimeAhead
        expr: globalfs_group_time_ahead_seconds > 30
        for: 1m
        annotations:
          summary: "The log of group {{ $labels.group }} has times that are {{ $value | humanizeDuration }} ahead. Check the nodes' clocks."
      - alert: GlobalfsBackupBehind
        # Only the primary of `global` reports it. GlobalfsNoPrimary covers the time without one.
        expr: max(globalfs_backup_age_seconds) > 60
        annotations:
          summary: "The backup is {{ $value | humanizeDuration }} old. `globalfs backup status` shows what holds it up."
      - alert: GlobalfsPromiseBroken
        expr: max(globalfs_promises{verdict="broken"}) > 0
        for: 1m
        annotations:
          summary: "Data lack a protection that was asked for. `globalfs doctor` names them, and the remedy."
      - alert: GlobalfsPromiseInDoubt
        expr: max(globalfs_promises{verdict=~"repairing|unknown"}) > 0
        for: 1h
        annotations:
          summary: "A promise has been under repair or unconfirmed for an hour. See `globalfs doctor`."
      - alert: GlobalfsImportedFilesUnreadable
        expr: max by (source) (globalfs_source_unreadable_slices) > 0
        for: 1m
        annotations:
          summary: "Files of source {{ $labels.source }} cannot be read: their objects have changed or are gone. `globalfs status` shows what to do."
      - alert: GlobalfsSourceStale
        # Only the primary of `global` reports it, and a new one counts from zero.
        expr: max by (source) (globalfs_source_age_seconds > 3 * globalfs_source_interval_seconds + 60)
        for: 5m
        annotations:
          summary: "Source {{ $labels.source }} has not been imported for {{ $value | humanizeDuration }}. `globalfs source list` shows the reason."
      - alert: GlobalfsCertificateExpires
        expr: globalfs_node_certificate_expiry_unix_seconds - time() < 30 * 86400
        annotations:
          summary: "The certificate of {{ $labels.node }} expires within 30 days. Run `globalfs identity renew`."
