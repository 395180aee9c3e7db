# Run by `make test-interop`. Time begins at 0 here, so -200000 stands for a backup of days ago, or none.
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
  - name: every alert fires when something is wrong
    interval: 1m
    input_series:
      - { series: 'up{job="bbq"}', values: '0x120' }
      - { series: 'bbq_queue_oldest_message_age_seconds{queue="jobs"}', values: '0+60x120' }
      - { series: 'bbq_queue_ready{queue="jobs"}', values: '5x120' }
      - { series: 'bbq_queue_consumers{queue="jobs"}', values: '0x120' }
      - { series: 'bbq_queue_delivered_total{queue="jobs"}', values: '7x120' }
      - { series: 'bbq_queue_is_dead_letter_queue{queue="jobs"}', values: '0x120' }
      - { series: 'bbq_queue_dead_lettered_total{queue="mails"}', values: '0+1x120' }
      - { series: 'bbq_queue_dead_letter_pending{queue="mails"}', values: '2x120' }
      - { series: 'bbq_queue_dropped_total{queue="mails",reason="expired"}', values: '0+1x120' }
      - { series: 'bbq_queue_delivered_total{queue="mails"}', values: '0+100x120' }
      - { series: 'bbq_queue_redelivered_total{queue="mails"}', values: '0+20x120' }
      - { series: 'bbq_queue_limit_used_ratio{queue="mails"}', values: '0.9x120' }
      - { series: bbq_disk_free_bytes, values: '300000000-1000000x120' }
      - { series: bbq_publishes_refused, values: '1x120' }
      - { series: 'bbq_namespace_disk_bytes{namespace="mail"}', values: '90x120' }
      - { series: 'bbq_namespace_disk_share_bytes{namespace="mail"}', values: '100x120' }
      - { series: bbq_config_last_reload_successful, values: '0x120' }
      - { series: 'bbq_queue_circuit_open{queue="mails"}', values: '1x120' }
      - { series: 'bbq_queue_unhandled_total{queue="mails"}', values: '0+1x120' }
      - { series: 'bbq_queue_paused{queue="held"}', values: '1x120' }
      - { series: 'bbq_queue_oldest_message_age_seconds{queue="held"}', values: '40000+60x120' }
      - { series: 'bbq_schedule_blocked{schedule="nightly",queue="gone"}', values: '1x120' }
      - { series: 'bbq_schedule_overrun_seconds{schedule="sync",queue="jobs"}', values: '0+60x120' }
      - { series: 'bbq_schedule_overrun_times{schedule="sync",queue="jobs"}', values: '1+1x120' }
      - { series: bbq_outcome_evictions_total, values: '0+1x120' }
      - { series: bbq_memory_low, values: '1x120' }
      - { series: bbq_disk_stalled, values: '1x120' }
      - { series: bbq_commit_seconds_sum, values: '0+60x120' }
      - { series: bbq_commit_seconds_count, values: '0+100x120' }
      - { series: 'bbq_limit_used_ratio{setting="memory"}', values: '0.9x120' }
      - { series: 'bbq_connections{transport="h2"}', values: '45x120' }
      - { series: 'bbq_connections_max', values: '100x120' }
      - { series: 'bbq_certificate_expiry_timestamp_seconds{kind="server"}', values: '1000000x120' }
      - { series: 'bbq_certificate_expiry_timestamp_seconds{kind="ca"}', values: '2000000x120' }
      - { series: 'bbq_certificate_expiry_timestamp_seconds{kind="client_ca"}', values: '2000000x120' }
      - { series: 'bbq_certificate_expiry_timestamp_seconds{kind="client_crl"}', values: '3600x120' }
      - { series: 'bbq_certificate_last_reload_successful', values: '0x120' }
      - { series: 'bbq_tokens_expiring', values: '1x120' }
      - { series: 'bbq_jwt_key_fetches_failed_total', values: '0+20x120' }
      - { series: 'bbq_last_backup_timestamp_seconds{job="bbq"}', values: '-200000x120' }
      - { series: bbq_cluster_has_leader, values: '0x120' }
      - { series: bbq_cluster_clock_skew_seconds, values: '60x120' }
      - { series: bbq_cluster_inconsistent_nodes, values: '1x120' }
      - { series: bbq_cluster_memory_low, values: '1x120' }
      - { series: bbq_cluster_disk_too_small, values: '1x120' }
      - { series: bbq_damaged_values, values: '1x120' }
      - { series: bbq_messages_lost_total, values: '0x100 3x20' }
      - { series: bbq_cluster_lost_data_directories, values: '1x120' }
      - { series: bbq_cluster_old_copies_total, values: '0x100 2x20' }
      - { series: bbq_cluster_repairs_total, values: '0x100 1x20' }
      - { series: bbq_cluster_unreachable_nodes, values: '1x120' }
      - { series: bbq_cluster_entries_behind, values: '0x120' }
    promql_expr_test:
      - expr: group by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 2h
        exp_samples:
          - { labels: '{alertname="BbqDown"}', value: 1 }
          - { labels: '{alertname="BbqOldMessage"}', value: 1 }
          - { labels: '{alertname="BbqNoConsumer"}', value: 1 }
          - { labels: '{alertname="BbqDeadLetters"}', value: 1 }
          - { labels: '{alertname="BbqDeadLettersStalled"}', value: 1 }
          - { labels: '{alertname="BbqMessagesDropped"}', value: 1 }
          - { labels: '{alertname="BbqRedeliveries"}', value: 1 }
          - { labels: '{alertname="BbqCircuitOpen"}', value: 1 }
          - { labels: '{alertname="BbqScheduleBlocked"}', value: 1 }
          - { labels: '{alertname="BbqScheduleStuck"}', value: 1 }
          - { labels: '{alertname="BbqQueuePaused"}', value: 1 }
          - { labels: '{alertname="BbqUnhandledJobs"}', value: 1 }
          - { labels: '{alertname="BbqDiskFullSoon"}', value: 1 }
          - { labels: '{alertname="BbqDiskShareNearlyUsed"}', value: 1 }
          - { labels: '{alertname="BbqConfigNotReloaded"}', value: 1 }
          - { labels: '{alertname="BbqPublishesRefused"}', value: 1 }
          - { labels: '{alertname="BbqMemoryLow"}', value: 1 }
          - { labels: '{alertname="BbqOutcomesEvicted"}', value: 1 }
          - { labels: '{alertname="BbqDiskStalled"}', value: 1 }
          - { labels: '{alertname="BbqSlowDisk"}', value: 1 }
          - { labels: '{alertname="BbqQueueNearlyFull"}', value: 1 }
          - { labels: '{alertname="BbqNearLimit"}', value: 1 }
          - { labels: '{alertname="BbqConnectionsNearLimit"}', value: 1 }
          - { labels: '{alertname="BbqCertificateExpiring"}', value: 1 }
          - { labels: '{alertname="BbqCaExpiring"}', value: 1 }
          - { labels: '{alertname="BbqRevocationListOutdated"}', value: 1 }
          - { labels: '{alertname="BbqCertificateNotReloaded"}', value: 1 }
          - { labels: '{alertname="BbqTokenExpiring"}', value: 1 }
          - { labels: '{alertname="BbqJwtKeysNotFetched"}', value: 1 }
          - { labels: '{alertname="BbqNoBackup"}', value: 1 }
          - { labels: '{alertname="BbqNoLeader"}', value: 1 }
          - { labels: '{alertname="BbqClockSkew"}', value: 1 }
          - { labels: '{alertname="BbqReplicasInconsistent"}', value: 1 }
          - { labels: '{alertname="BbqNodeMemoryTooSmall"}', value: 1 }
          - { labels: '{alertname="BbqNodeDiskTooSmall"}', value: 1 }
          - { labels: '{alertname="BbqMessagesUnreadable"}', value: 1 }
          - { labels: '{alertname="BbqMessagesLost"}', value: 1 }
          - { labels: '{alertname="BbqClusterLostData"}', value: 1 }
          - { labels: '{alertname="BbqNodeOldCopy"}', value: 1 }
          - { labels: '{alertname="BbqNodeRepaired"}', value: 1 }
          - { labels: '{alertname="BbqNodeBehind"}', value: 1 }

  - name: a run that hangs fires with the name of its schedule, and a run that is slow once does not
    interval: 1m
    input_series:
      - { series: 'bbq_schedule_overrun_seconds{schedule="hung-minutely",queue="jobs"}', values: '0+60x420' }
      - { series: 'bbq_schedule_overrun_times{schedule="hung-minutely",queue="jobs"}', values: '1+1x420' }
      - { series: 'bbq_schedule_overrun_seconds{schedule="hung-daily",queue="jobs"}', values: '0+60x420' }
      - { series: 'bbq_schedule_overrun_times{schedule="hung-daily",queue="jobs"}', values: '1x420' }
      - { series: 'bbq_schedule_overrun_seconds{schedule="slow-minutely",queue="jobs"}', values: '0+60x10 stale' }
      - { series: 'bbq_schedule_overrun_times{schedule="slow-minutely",queue="jobs"}', values: '1+1x10 stale' }
      - { series: 'bbq_schedule_overrun_seconds{schedule="slow-hourly",queue="jobs"}', values: '0+60x100 stale' }
      - { series: 'bbq_schedule_overrun_times{schedule="slow-hourly",queue="jobs"}', values: '1x59 2x40 stale' }
      - { series: 'bbq_schedule_overrun_seconds{schedule="of-paused-queue",queue="held"}', values: '0+60x420' }
      - { series: 'bbq_schedule_overrun_times{schedule="of-paused-queue",queue="held"}', values: '1+1x420' }
      - { series: 'bbq_queue_paused{queue="held"}', values: '1x420' }
      - { series: 'bbq_schedule_overrun_seconds{schedule="after-a-pause",queue="resumed"}', values: '0+60x130 stale' }
      - { series: 'bbq_schedule_overrun_times{schedule="after-a-pause",queue="resumed"}', values: '1+1x130 stale' }
      - { series: 'bbq_queue_paused{queue="resumed"}', values: '1x120 0x300' }
    promql_expr_test:
      - expr: group by (schedule) (last_over_time(ALERTS{alertstate="firing"}[7h]))
        eval_time: 7h
        exp_samples:
          - { labels: '{schedule="hung-minutely"}', value: 1 }
          - { labels: '{schedule="hung-daily"}', value: 1 }

  - name: a paused kind is no old message unless others wait too, and a deployment is too short for an alert
    interval: 1m
    input_series:
      - { series: 'bbq_queue_oldest_message_age_seconds{queue="calm"}', values: '600+60x60' }
      - { series: 'bbq_queue_ready{queue="calm"}', values: '50x60' }
      - { series: 'bbq_queue_paused_messages{queue="calm"}', values: '50x60' }
      - { series: 'bbq_queue_oldest_message_age_seconds{queue="behind"}', values: '600+60x60' }
      - { series: 'bbq_queue_ready{queue="behind"}', values: '90x60' }
      - { series: 'bbq_queue_paused_messages{queue="behind"}', values: '50x60' }
      - { series: 'bbq_queue_oldest_message_age_seconds{queue="forgotten"}', values: '50000+60x60' }
      - { series: 'bbq_queue_ready{queue="forgotten"}', values: '50x60' }
      - { series: 'bbq_queue_paused_messages{queue="forgotten"}', values: '50x60' }
      - { series: 'bbq_queue_unhandled_total{queue="deployed"}', values: '0+10x8 80x52' }
    promql_expr_test:
      - expr: group by (alertname, queue) (last_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="BbqOldMessage",queue="behind"}', value: 1 }
          - { labels: '{alertname="BbqQueuePaused",queue="forgotten"}', value: 1 }

  - name: the connections of all transports count towards one limit
    interval: 1m
    input_series:
      - { series: 'bbq_connections{instance="busy",transport="h1"}', values: '25x20' }
      - { series: 'bbq_connections{instance="busy",transport="h2"}', values: '20x20' }
      - { series: 'bbq_connections_max{instance="busy"}', values: '100x20' }
      - { series: 'bbq_connections{instance="quiet",transport="h1"}', values: '15x20' }
      - { series: 'bbq_connections{instance="quiet",transport="h2"}', values: '20x20' }
      - { series: 'bbq_connections_max{instance="quiet"}', values: '100x20' }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="BbqConnectionsNearLimit",alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{instance="busy"}', value: 1 }

  - name: a removal fires once, with its queue or topic if that has metrics of its own
    interval: 1m
    input_series:
      - { series: 'bbq_queue_dropped_total{queue="jobs",reason="expired"}', values: '0+1x20' }
      - { series: 'bbq_topic_dropped_total{topic="orders",reason="unroutable"}', values: '0+1x20' }
      - { series: 'bbq_messages_dropped_total{reason="expired"}', values: '0+1x20' }
      - { series: 'bbq_messages_dropped_total{reason="unroutable"}', values: '0+1x20' }
      - { series: 'bbq_messages_dropped_total{reason="overflow"}', values: '0+1x20' }
      - { series: 'bbq_messages_dropped_total{reason="discarded"}', values: '0+1x20' }
      - { series: bbq_messages_dead_lettered_total, values: '0+1x20' }
      - { series: bbq_messages_dead_letter_pending, values: '3x20' }
    promql_expr_test:
      - expr: group by (alertname, queue, topic, reason) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="BbqMessagesDropped",queue="jobs",reason="expired"}', value: 1 }
          - { labels: '{alertname="BbqMessagesDropped",topic="orders",reason="unroutable"}', value: 1 }
          - { labels: '{alertname="BbqMessagesDropped",reason="overflow"}', value: 1 }
          - { labels: '{alertname="BbqMessagesDropped",reason="discarded"}', value: 1 }
          - { labels: '{alertname="BbqDeadLetters"}', value: 1 }
          - { labels: '{alertname="BbqDeadLettersStalled"}', value: 1 }

  - name: damage fires also if it was found before the first scrape, and so does a scrub that never ends
    interval: 1m
    input_series:
      - { series: 'bbq_damage_found_total{instance="early"}', values: '_x700 1x100' }
      - { series: 'bbq_damage_found_total{instance="again"}', values: '1x700 2x100' }
      - { series: 'bbq_damage_found_total{instance="long ago"}', values: '1x800' }
      - { series: 'bbq_damage_found_total{instance="never"}', values: '0x800' }
      - { series: 'bbq_last_scrub_timestamp_seconds{instance="slow"}', values: '-700000x800' }
      - { series: 'bbq_last_scrub_timestamp_seconds{instance="restarted"}', values: '0x10 -700000x790' }
    promql_expr_test:
      - expr: group by (instance) (ALERTS{alertname="BbqDiskDamaged"})
        eval_time: 13h
        exp_samples:
          - { labels: '{instance="early"}', value: 1 }
          - { labels: '{instance="again"}', value: 1 }
      - expr: group by (instance) (ALERTS{alertname="BbqNoScrub"} and ALERTS{alertstate="firing"})
        eval_time: 13h
        exp_samples:
          - { labels: '{instance="slow"}', value: 1 }

  - name: a CA fires a month ahead, however long the server's certificate lasts
    interval: 1m
    input_series:
      - { series: 'bbq_certificate_expiry_timestamp_seconds{kind="server"}', values: '30000000x120' }
      - { series: 'bbq_certificate_expiry_timestamp_seconds{kind="ca"}', values: '2500000x120' }
      - { series: 'bbq_certificate_expiry_timestamp_seconds{kind="client_ca"}', values: '2500000x120' }
    promql_expr_test:
      - expr: group by (alertname, kind) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - { labels: '{alertname="BbqCaExpiring",kind="ca"}', value: 1 }
          - { labels: '{alertname="BbqCaExpiring",kind="client_ca"}', value: 1 }

  - name: none fires while all is well, and dead letters may wait
    interval: 1m
    input_series:
      - { series: 'up{job="bbq"}', values: '1x120' }
      - { series: 'bbq_queue_oldest_message_age_seconds{queue="jobs"}', values: '3x120' }
      - { series: 'bbq_queue_ready{queue="jobs"}', values: '5x120' }
      - { series: 'bbq_queue_consumers{queue="jobs"}', values: '1x120' }
      - { series: 'bbq_queue_delivered_total{queue="jobs"}', values: '0+100x120' }
      - { series: 'bbq_queue_redelivered_total{queue="jobs"}', values: '0+1x120' }
      - { series: 'bbq_queue_dead_lettered_total{queue="jobs"}', values: '3x120' }
      - { series: 'bbq_queue_dead_letter_pending{queue="jobs"}', values: '0x100 1x3 0x20' }
      - { series: 'bbq_queue_dropped_total{queue="jobs",reason="expired"}', values: '3x120' }
      - { series: 'bbq_queue_is_dead_letter_queue{queue="jobs"}', values: '0x120' }
      - { series: 'bbq_queue_oldest_message_age_seconds{queue="jobs-failed"}', values: '0+60x120' }
      - { series: 'bbq_queue_ready{queue="jobs-failed"}', values: '3x120' }
      - { series: 'bbq_queue_consumers{queue="jobs-failed"}', values: '0x120' }
      - { series: 'bbq_queue_delivered_total{queue="jobs-failed"}', values: '0x120' }
      - { series: 'bbq_queue_is_dead_letter_queue{queue="jobs-failed"}', values: '1x120' }
      - { series: bbq_disk_free_bytes, values: '100000000000-1000000x120' }
      - { series: bbq_publishes_refused, values: '0x120' }
      - { series: 'bbq_namespace_disk_bytes{namespace="mail"}', values: '10x120' }
      - { series: 'bbq_namespace_disk_share_bytes{namespace="mail"}', values: '100x120' }
      - { series: bbq_config_last_reload_successful, values: '1x120' }
      - { series: 'bbq_queue_circuit_open{queue="jobs"}', values: '0x100 1x3 0x20' }
      - { series: 'bbq_queue_paused{queue="held"}', values: '1x120' }
      - { series: 'bbq_queue_oldest_message_age_seconds{queue="held"}', values: '0+60x120' }
      - { series: 'bbq_queue_ready{queue="held"}', values: '5x120' }
      - { series: 'bbq_queue_consumers{queue="held"}', values: '0x120' }
      - { series: 'bbq_queue_delivered_total{queue="held"}', values: '0x120' }
      - { series: 'bbq_schedule_times_total{outcome="skipped"}', values: '0+1x120' }
      - { series: bbq_outcome_evictions_total, values: '3x120' }
      - { series: bbq_memory_low, values: '0x120' }
      - { series: bbq_disk_stalled, values: '0x120' }
      - { series: bbq_commit_seconds_sum, values: '0+1x120' }
      - { series: bbq_commit_seconds_count, values: '0+100x120' }
      - { series: 'bbq_limit_used_ratio{setting="memory"}', values: '0.1x120' }
      - { series: 'bbq_connections{transport="h2"}', values: '10x120' }
      - { series: 'bbq_connections_max', values: '100x120' }
      - { series: 'bbq_certificate_expiry_timestamp_seconds{kind="server"}', values: '2000000x120' }
      - { series: 'bbq_certificate_expiry_timestamp_seconds{kind="ca"}', values: '10000000x120' }
      - { series: 'bbq_certificate_expiry_timestamp_seconds{kind="client_ca"}', values: '10000000x120' }
      - { series: 'bbq_certificate_expiry_timestamp_seconds{kind="client_crl"}', values: '10000x120' }
      - { series: 'bbq_certificate_last_reload_successful', values: '1x120' }
      - { series: 'bbq_tokens_expiring', values: '0x120' }
      - { series: 'bbq_jwt_key_fetches_failed_total', values: '0x60 3x60' }
      # The server was restarted after its last backup.
      - { series: 'bbq_last_backup_timestamp_seconds{job="bbq"}', values: '0x60 -200000x60' }
      - { series: bbq_cluster_has_leader, values: '1x120' }
      - { series: bbq_cluster_clock_skew_seconds, values: '0.1x120' }
      - { series: bbq_cluster_inconsistent_nodes, values: '0x120' }
      - { series: bbq_cluster_memory_low, values: '0x120' }
      - { series: bbq_cluster_lost_data_directories, values: '0x120' }
      - { series: bbq_cluster_repairs_total, values: '0x120' }
      - { series: bbq_cluster_unreachable_nodes, values: '0x120' }
      - { series: bbq_cluster_entries_behind, values: '12x120' }
    promql_expr_test:
      - expr: group by (alertname) (ALERTS)
        eval_time: 2h
        exp_samples: []
