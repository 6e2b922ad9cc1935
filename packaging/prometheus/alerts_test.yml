# `promtool test rules` runs these; so does `./x ci`.
rule_files: [alerts.yml]
tests:
  - name: all replicas of a group are down, and another group was deleted
    interval: 1m
    input_series:
      - { series: 'up{job="globalfs", instance="eu-1"}', values: 1x4 0x200 }
      - { series: 'globalfs_replica_is_primary{instance="eu-1", group="eu"}', values: 1x4 stale }
      - { series: 'globalfs_replica_is_primary{instance="eu-1", group="global"}', values: 1x4 stale }
      - { series: 'up{job="globalfs", instance="us-1"}', values: 1x200 }
      - { series: 'globalfs_replica_is_primary{instance="us-1", group="global"}', values: 0x4 1x200 }
      - { series: 'globalfs_replica_is_primary{instance="us-1", group="deleted"}', values: 1x4 stale }
    alert_rule_test:
      - { alertname: GlobalfsNoPrimary, eval_time: 4m }
      - alertname: GlobalfsNoPrimary
        eval_time: 3h
        exp_alerts:
          - exp_labels: { group: eu }
            exp_annotations:
              summary: "Group eu has no primary and accepts no updates. Start the voters that `globalfs status` shows as down."

  - name: the node that probes a failing bucket goes down
    interval: 1m
    input_series:
      - { series: 'up{job="globalfs", instance="eu-1"}', values: 1x4 0x20 }
      - { series: 'globalfs_bucket_up{instance="eu-1", region="eu"}', values: 1x2 0x1 stale }
      - { series: 'up{job="globalfs", instance="us-1"}', values: 1x4 0x20 }
      - { series: 'globalfs_bucket_up{instance="us-1", region="us"}', values: 1x4 stale }
    alert_rule_test:
      - alertname: GlobalfsBucketFails
        eval_time: 20m
        exp_alerts:
          - exp_labels: { region: eu }
            exp_annotations:
              summary: "The bucket of eu is failing. `globalfs status` shows the reason."

  - name: only a mount sees that a bucket fails, and another bucket fails once
    interval: 1m
    input_series:
      - { series: 'globalfs_mount_bucket_up{instance="laptop", region="eu"}', values: 1 0 0 1 0 0 1 0 0 }
      - { series: 'globalfs_mount_bucket_up{instance="laptop", region="us"}', values: 1 1 1 1 1 1 1 0 1 }
    alert_rule_test:
      - alertname: GlobalfsMountBucketFails
        eval_time: 8m
        exp_alerts:
          - exp_labels: { instance: laptop, region: eu }
            exp_annotations:
              summary: "The mount laptop cannot use the bucket of eu. The mount's log shows the reason."

  - name: the backup stands still
    interval: 1m
    input_series:
      - { series: 'globalfs_backup_age_seconds{instance="eu-1"}', values: 5 7 5 65 125 }
    alert_rule_test:
      - { alertname: GlobalfsBackupBehind, eval_time: 2m }
      - alertname: GlobalfsBackupBehind
        eval_time: 4m
        exp_alerts:
          - exp_annotations:
              summary: "The backup is 2m 5s old. `globalfs backup status` shows what holds it up."

  - name: a promise breaks, while another is repaired in time
    interval: 1m
    input_series:
      - { series: 'globalfs_promises{verdict="broken"}', values: 0 0 1 1 1 }
      - { series: 'globalfs_promises{verdict="repairing"}', values: 1 1 1 1 1 }
    alert_rule_test:
      - { alertname: GlobalfsPromiseInDoubt, eval_time: 4m }
      - alertname: GlobalfsPromiseBroken
        eval_time: 4m
        exp_alerts:
          - exp_annotations:
              summary: "Data lack a protection that was asked for. `globalfs doctor` names them, and the remedy."

  - name: the objects of imported files change, and only those of one source are refreshed
    interval: 1m
    input_series:
      - { series: 'globalfs_source_unreadable_slices{instance="eu-1", source="lake"}', values: 0 0 3 3 3 }
      - { series: 'globalfs_source_unreadable_slices{instance="eu-1", source="followed"}', values: 0 1 0 0 1 }
    alert_rule_test:
      - alertname: GlobalfsImportedFilesUnreadable
        eval_time: 4m
        exp_alerts:
          - exp_labels: { source: lake }
            exp_annotations:
              summary: "Files of source lake cannot be read: their objects have changed or are gone. `globalfs status` shows what to do."

  - name: the passes over one source fail, while a large one is within its stretched interval
    interval: 1m
    input_series:
      - { series: 'globalfs_source_age_seconds{source="lake", folder="a", directory="7"}', values: 0+60x12 }
      - { series: 'globalfs_source_interval_seconds{source="lake", folder="a", directory="7"}', values: 60x12 }
      - { series: 'globalfs_source_age_seconds{source="large", folder="b", directory="8"}', values: 3000+60x12 }
      - { series: 'globalfs_source_interval_seconds{source="large", folder="b", directory="8"}', values: 3600x12 }
    alert_rule_test:
      - { alertname: GlobalfsSourceStale, eval_time: 9m }
      - alertname: GlobalfsSourceStale
        eval_time: 11m
        exp_alerts:
          - exp_labels: { source: lake }
            exp_annotations:
              summary: "Source lake has not been imported for 11m 0s. `globalfs source list` shows the reason."
