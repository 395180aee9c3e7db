# Alerts for BBQ. List this file under `rule_files` in prometheus.yml, and name the scrape job `bbq`.
# Each says what is wrong and what to do. Change the numbers to fit your queues.
groups:
  - name: bbq
    rules:
      - alert: BbqDown
        expr: up{job="bbq"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "BBQ on {{ $labels.instance }} doesn't answer."
          description: "Look whether the server runs, and at the end of its log. The last line says why it stopped."

      - alert: BbqOldMessage
        expr: >-
          bbq_queue_oldest_message_age_seconds > 600
          unless bbq_queue_is_dead_letter_queue == 1 unless bbq_queue_paused == 1
          unless (bbq_queue_paused_messages > 0) >= bbq_queue_ready
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A message in {{ $labels.queue }} has waited for {{ $value | humanizeDuration }}."
          description: "Consumers are too slow or too few, or the message keeps failing (bbq_queue_retrying). Scheduled messages do not count. `bbq explain {{ $labels.queue }}` says why. Add consumers, or look at their logs."

      - alert: BbqNoConsumer
        expr: >-
          bbq_queue_ready > 0 and bbq_queue_consumers == 0 and rate(bbq_queue_delivered_total[10m]) == 0
          unless bbq_queue_is_dead_letter_queue == 1 unless bbq_queue_paused == 1
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} messages wait in {{ $labels.queue }}, and nobody consumes them."
          description: "Start the queue's consumers. If they run, look at their logs: they may have the wrong queue, token or address."

      # A pause silences the two alerts above, so this one finds a pause that was forgotten.
      - alert: BbqQueuePaused
        expr: >-
          bbq_queue_oldest_message_age_seconds > 12 * 3600 and (bbq_queue_paused == 1 or bbq_queue_paused_messages > 0)
          unless bbq_queue_is_dead_letter_queue == 1
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.queue }}, or a kind or key in it, is paused, and a message has waited for {{ $value | humanizeDuration }}."
          description: "If the pause is no longer needed, end it. `bbq explain {{ $labels.queue }}` prints the command."

      # A worker puts such a job back at least every five minutes. A rolling deployment ends before this alert fires.
      - alert: BbqUnhandledJobs
        expr: increase(bbq_queue_unhandled_total[6m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Jobs in {{ $labels.queue }} wait for a worker that can run them."
          description: "`bbq failures {{ $labels.queue }}` names the unknown kind or field. Deploy a worker that knows it, or pause the kind. After an hour, the jobs start to fail."

      # In the next three alerts, the last term covers the queues and topics beyond broker.queues_in_metrics.
      - alert: BbqDeadLetters
        expr: >-
          increase(bbq_queue_dead_lettered_total[15m]) > 0
          or on (instance) increase(bbq_messages_dead_lettered_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: 'Messages of {{ or $labels.queue "a queue" }} were given up.'
          description: "Look at them in its dead-letter queue with `bbq peek`, which shows why they failed. `bbq redrive` sends them back once the cause is gone."

      - alert: BbqDeadLettersStalled
        expr: bbq_queue_dead_letter_pending > 0 or on (instance) bbq_messages_dead_letter_pending > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} dead letters cannot leave {{ or $labels.queue "their queue" }}.'
          description: "The dead-letter queue is full, missing or cannot be created. `bbq explain {{ $labels.queue }}` and the server's log say which, and what to do."

      # If a queue or topic is meant to drop messages, exclude it from the first terms and delete the last one.
      - alert: BbqMessagesDropped
        expr: >-
          increase(bbq_queue_dropped_total[15m]) > 0 or increase(bbq_topic_dropped_total[15m]) > 0
          or on (instance, reason) increase(bbq_messages_dropped_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: 'Messages of {{ or $labels.queue $labels.topic "a queue or topic" }} were deleted without an ack ({{ $labels.reason }}).'
          description: "expired: add consumers, or set dead_letter_expired. overflow: add consumers, or raise the limit. discarded: unset discard_dead_letters. unroutable: bind a queue. The server's log names the queue or topic."

      - alert: BbqRedeliveries
        expr: rate(bbq_queue_redelivered_total[15m]) / rate(bbq_queue_delivered_total[15m]) > 0.1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the deliveries of {{ $labels.queue }} are not the first."
          description: "Consumers fail, or take longer than the lease. Look at their logs. Extend leases, or raise the queue's lease duration."

      - alert: BbqDiskFullSoon
        expr: predict_linear(bbq_disk_free_bytes[1h], 4 * 3600) < 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within 4 hours."
          description: "`bbq queue list` shows which queues are large. Add consumers, purge what nobody needs, or give the server a larger disk."

      - alert: BbqDiskShareNearlyUsed
        expr: bbq_namespace_disk_bytes / bbq_namespace_disk_share_bytes > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Namespace '{{ $labels.namespace }}' has used {{ $value | humanizePercentage }} of its share of the disk."
          description: "At its share, its publishes are refused. `bbq queue list` shows which queues are large. Add consumers, purge what nobody needs, or give the server a larger disk."

      - alert: BbqConfigNotReloaded
        expr: bbq_config_last_reload_successful == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The configuration file of {{ $labels.instance }} is invalid or gone."
          description: "The old quotas stay in use, but the server may not start again as it did. Its log says what is wrong with the file."

      - alert: BbqPublishesRefused
        expr: bbq_publishes_refused == 1
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} is too full to publish."
          description: "Consuming and purging still work, and make room. Or delete other files on that disk. Publishing continues by itself."

      - alert: BbqOutcomesEvicted
        expr: increase(bbq_outcome_evictions_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} evicts the outcomes and results of jobs before their retention has passed."
          description: "The log names the namespace. Raise `quotas.outcome_bytes` or its quota of bytes, or lower `outcome_retention`."

      - alert: BbqMemoryLow
        expr: avg_over_time(bbq_memory_low[5m]) > 0.1
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses publishes for lack of memory."
          description: "Consuming still works, and clients retry. Raise the container's memory limit or the setting `memory`."

      - alert: BbqDiskStalled
        expr: bbq_disk_stalled == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} does not complete writes."
          description: "Check the device and the file system of the data directory. A standalone server confirms nothing meanwhile; a cluster goes on without this node. It recovers by itself when the disk does."

      - alert: BbqSlowDisk
        expr: rate(bbq_commit_seconds_sum[5m]) / rate(bbq_commit_seconds_count[5m]) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} to store a batch."
          description: "Each publish waits for that. Look for other programs that write to this disk, or move the data to a faster one."

      # The second term covers damage that is found before the first scrape after a start.
      - alert: BbqDiskDamaged
        expr: >-
          increase(bbq_damage_found_total[12h]) > 0
          or bbq_damage_found_total > 0 unless bbq_damage_found_total offset 12h > 0
        labels: { severity: critical }
        annotations:
          summary: "Data on the disk of {{ $labels.instance }} is damaged."
          description: "The log names the file, and says whether the server has repaired it. Check the disk. On a standalone server, run `bbq backup` now."

      - alert: BbqMessagesUnreadable
        expr: bbq_damaged_values > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has damaged messages that it cannot repair yet."
          description: "Their queues, which the log names, wait while this node leads. Start or remove the nodes that are down. If none is, purge the queues or restore a backup."

      - alert: BbqMessagesLost
        expr: >-
          increase(bbq_messages_lost_total[12h]) > 0
          or bbq_messages_lost_total > 0 unless bbq_messages_lost_total offset 12h > 0
        labels: { severity: critical }
        annotations:
          summary: "Disk damage has destroyed messages on {{ $labels.instance }}."
          description: "The log names their queues and sequence numbers. When its turn comes, each leaves a dead letter without a body, with the reason `disk_damage`. Publish them again."

      # Delete this alert if you turn the scrub off.
      - alert: BbqNoScrub
        expr: time() - max_over_time(bbq_last_scrub_timestamp_seconds[7d]) > 7 * 86400
        for: 12h
        labels: { severity: warning }
        annotations:
          summary: "The scrub of {{ $labels.instance }} has not verified all data for a week."
          description: "Look for its warnings in the log. If the data directory is very large, raise store.scrub_bytes_per_second."

      - alert: BbqQueueNearlyFull
        expr: bbq_queue_limit_used_ratio > 0.8
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.queue }} is {{ $value | humanizePercentage }} full."
          description: "At 100% it refuses messages. Add consumers, or raise the queue's max_messages or max_bytes."

      - alert: BbqCircuitOpen
        expr: bbq_queue_circuit_open == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The messages of {{ $labels.queue }} keep failing, so its circuit is open."
          description: "`bbq failures {{ $labels.queue }}` shows the errors. Fix what the handler depends on. After the breaker's max_open, the failures use attempts again."

      - alert: BbqScheduleBlocked
        expr: bbq_schedule_blocked == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The schedule {{ $labels.schedule }} cannot publish to {{ $labels.queue }}."
          description: "The queue is full or gone, or the clock was set back. `bbq schedule show {{ $labels.schedule }}` says which."

      # A run that is slow once makes its schedule skip a time or two, and needs nobody. A run counts as stuck once it
      # has held up three times for half an hour, or one time for six hours.
      - alert: BbqScheduleStuck
        expr: >-
          (bbq_schedule_overrun_seconds > 1800 and bbq_schedule_overrun_times >= 3 or bbq_schedule_overrun_seconds > 6 * 3600)
          unless on (instance, queue) bbq_queue_paused == 1
        # A run that has waited through a pause gets time to finish.
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The schedule {{ $labels.schedule }} has skipped its times for {{ $value | humanizeDuration }}, because its last run is unfinished."
          description: "`bbq explain {{ $labels.queue }}` says whether the run hangs, keeps failing or has no worker. Cancel a run that hangs with `bbq message cancel`, and give its task a timeout."

      - alert: BbqNearLimit
        expr: bbq_limit_used_ratio > 0.8
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A namespace has used {{ $value | humanizePercentage }} of its share of {{ $labels.setting }}."
          description: "At 100% its new queues, deduplication ids or delayed messages are refused, or its consumers get no more messages. Raise `memory` or the container's limit, and restart the server."

      - alert: BbqConnectionsNearLimit
        expr: sum without (transport) (bbq_connections{transport!="web"}) / bbq_connections_max > 0.4
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has used {{ $value | humanizePercentage }} of its connections."
          description: "The clients that share a token name are refused at 50%. Share one client within each process, or raise `memory` and the limit on open files."

      - alert: BbqCertificateExpiring
        expr: bbq_certificate_expiry_timestamp_seconds{kind="server"} - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }}, or one in its chain, ends in {{ $value | humanizeDuration }}."
          description: "Put the new chain where tls.certificate and tls.key say. The server reloads it by itself."

      # This comes earlier, because every client needs a new file.
      - alert: BbqCaExpiring
        expr: bbq_certificate_expiry_timestamp_seconds{kind=~"ca|client_ca"} - time() < 30 * 86400
        labels: { severity: warning }
        annotations:
          summary: "A certificate authority of {{ $labels.instance }} ({{ $labels.kind }}) ends in {{ $value | humanizeDuration }}."
          description: "ca: run `bbq cluster rotate-ca`, give the clients the new ca.pem, and finish the rotation. client_ca: add a new CA to tls.client_ca, renew the clients' certificates, and remove the old one."

      - alert: BbqRevocationListOutdated
        expr: bbq_certificate_expiry_timestamp_seconds{kind="client_crl"} < time()
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "A revocation list of {{ $labels.instance }} is past its next update."
          description: "It stays in use, so clients that were revoked since are admitted. Put the current list where tls.client_crl says."

      - alert: BbqCertificateNotReloaded
        expr: bbq_certificate_last_reload_successful == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A TLS file of {{ $labels.instance }} is invalid or gone."
          description: "The old one stays in use, but the server would not start again. Its log names the file."

      - alert: BbqTokenExpiring
        expr: max by (job, namespace, service) (bbq_tokens_expiring) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} tokens expire soon."
          description: "`bbq token list` shows which. Replace them with `bbq token rotate` and give every client the new secret, or revoke those that nobody needs."

      - alert: BbqJwtKeysNotFetched
        expr: increase(bbq_jwt_key_fetches_failed_total[5m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot fetch the keys that verify JWTs."
          description: "It refuses JWTs once it restarts or the issuer changes its key. Its log says why. Check the issuer, its certificate, jwt.keys and jwt.ca."

      # Delete this alert if you don't use `bbq backup`. It uses Prometheus's history, because a server
      # forgets the time of its last backup when it restarts.
      - alert: BbqNoBackup
        expr: time() - max by (job, namespace, service) (max_over_time(bbq_last_backup_timestamp_seconds[2d])) > 36 * 3600
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "There was no backup for more than 36 hours."
          description: "Look why the job that runs `bbq backup` failed, or run it by hand."

      - alert: BbqNoLeader
        expr: bbq_cluster_has_leader == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} knows no leader of its cluster."
          description: "More than half of the nodes must run and reach each other. Start those that are down, and check the network."

      - alert: BbqClockSkew
        expr: bbq_cluster_clock_skew_seconds > 5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.node }} is off by {{ $value | humanizeDuration }}."
          description: "The cluster follows the majority of its clocks, so correct this one before a second goes wrong."

      - alert: BbqReplicasInconsistent
        expr: bbq_cluster_inconsistent_nodes > 0
        labels: { severity: critical }
        annotations:
          summary: "The state of {{ $labels.node }} differs from that of the leader, {{ $labels.instance }}."
          description: "A node with a wrong state can lose or repeat messages while it leads. `bbq cluster status` says which node to replace. Empty no data directory before you have read it."

      - alert: BbqNodeMemoryTooSmall
        expr: bbq_cluster_memory_low > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The queues' state needs more memory than {{ $labels.instance }} has."
          description: "It may run out of memory. Give it the same `memory` as the other nodes; its log names the minimum."

      - alert: BbqNodeDiskTooSmall
        expr: bbq_cluster_disk_too_small > 0
        labels: { severity: critical }
        annotations:
          summary: "A copy of the cluster's data does not fit on the disk of {{ $labels.instance }}."
          description: "The node neither votes nor serves. Give it a disk as large as the others', or drain the queues. It keeps trying."

      - alert: BbqClusterLostData
        expr: bbq_cluster_lost_data_directories > 0
        labels: { severity: critical }
        annotations:
          summary: "The cluster has lost confirmed messages, and {{ $labels.instance }} has kept them."
          description: "They are in a directory `lost-*` in its data directory. docs/operations/recovery.md says how to get them out. Delete that directory afterwards."

      - alert: BbqNodeOldCopy
        expr: increase(bbq_cluster_old_copies_total[1h]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has seen one node's key at two addresses."
          description: "A server was started on an old copy of a node's data directory, and was refused. The log names its address. Stop that server, and delete the copy."

      - alert: BbqNodeRepaired
        expr: bbq_cluster_repairs_total > 0 unless bbq_cluster_repairs_total == bbq_cluster_repairs_total offset 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} found its data damaged, and asked its peers for a new copy."
          description: "The node repairs itself, but its disk may be failing. Its log names the damaged file."

      - alert: BbqNodeBehind
        expr: bbq_cluster_unreachable_nodes > 0 or bbq_cluster_entries_behind > 10000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The node {{ $labels.node }} is silent or far behind."
          description: "Look whether the node runs, and at its disk and network. Until it is back, fewer failures are survived."
