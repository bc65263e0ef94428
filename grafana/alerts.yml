# Alerting rules. Severity `page` needs immediate attention; `ticket` can wait for working hours.
# Each `runbook` annotation gives the first step and the section of src/docs/operate/runbook.md with the full procedure.
#
# A condition that is a finding has no alert of its own. The exceptions are the faults during which the finding can be
# late, milder or missing: a node that is down or unhealthy, lost or corrupt data, write stops, a missing backup, a
# nearly full disk and an expiring certificate.
groups:
  - name: quorate-requests
    rules:
      - alert: QuorateErrorBudgetFastBurn
        expr: >-
          quorate:bad_requests:ratio_rate5m > 14.4 * 0.001
          and quorate:bad_requests:ratio_rate1h > 14.4 * 0.001
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $value | humanizePercentage }} of {{ $labels.operation }} requests fail or take over 100 ms"
          description: "At this rate the monthly error budget is spent in two days."
          runbook: "Run `quorate status` and look for an unreachable or lagging node, then run `journalctl -u quorate -p warning --since -1h` on it. See src/docs/operate/runbook.md#slow-requests."
      - alert: QuorateErrorBudgetSlowBurn
        expr: >-
          quorate:bad_requests:ratio_rate30m > 6 * 0.001
          and quorate:bad_requests:ratio_rate6h > 6 * 0.001
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $value | humanizePercentage }} of {{ $labels.operation }} requests fail or take over 100 ms"
          description: "The error rate has been elevated for hours. At this rate the monthly error budget is spent in five days."
          runbook: "Run `quorate status`, then compare fsync latency, turn duration and replica latency on the dashboards. See src/docs/operate/runbook.md#slow-requests."
      - alert: QuorateDynamoDbServerErrors
        expr: >-
          sum by (cluster) (rate(quorate_dynamodb_server_errors_total[5m]))
          / sum by (cluster) (rate(quorate_dynamodb_requests_total[5m])) > 0.01
        for: 10m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $value | humanizePercentage }} of DynamoDB requests fail with status 500 or 503"
          description: "The nodes retry for 10 seconds before they report such an error, so some items have no majority, or a disk is full."
          runbook: "Run `quorate status`, and start the nodes that are down. See src/docs/operate/runbook.md#dynamodb-api."
      - alert: QuorateSiblingGrowth
        expr: >-
          sum by (cluster) (increase(quorate_sibling_warnings_total[30m])) > 0
          and on (cluster) quorate:reads_with_siblings:ratio_rate30m > 0.05
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: items keep reaching 16 concurrent versions"
          description: "A client creates siblings without merging them. At 64 versions, writes that add another are rejected."
          runbook: "Find the affected items, read each with `quorate get`, and write the merged value with `--context`. See src/docs/operate/runbook.md#too-many-siblings."

  - name: quorate-findings
    rules:
      - alert: QuorateCriticalFinding
        expr: max by (cluster, kind) (quorate_findings{severity="critical"}) > 0
        for: 1m
        labels: { severity: page }
        annotations: &finding
          summary: "{{ $labels.cluster }}: quorate status reports {{ $labels.kind }}"
          description: "The finding states its effect on users, and its remedies with the safest first."
          runbook: "Run `quorate status`, or open the web console. See src/docs/reference/findings.md#{{ $labels.kind }}, which links to the procedure."
      - alert: QuorateWarningFinding
        expr: max by (cluster, kind) (quorate_findings{severity="warning"}) > 0
        # A restart causes brief warnings, such as `node_down` and `link_down`.
        for: 1h
        labels: { severity: ticket }
        annotations: *finding
      - alert: QuorateHealingStalled
        # Both conditions reach back 5 minutes, which makes 15 with `for`.
        expr: >-
          max by (cluster) (quorate_findings{kind="healing"})
          and max by (cluster) (quorate_findings{kind="healing"} offset 5m)
          unless sum by (cluster) (increase(quorate_transfer_received_bytes_total[5m])) > 0
        for: 10m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.cluster }}: healing has transferred no data for 15 minutes"
          description: "Some partitions still lack a copy."
          runbook: "Run `quorate cluster progress`. See src/docs/operate/runbook.md#stalled-rebalance."
      - alert: QuorateFindingsMissing
        # A healthy cluster has findings too, of severity `info`. A node that has not joined reports only on itself.
        expr: |
          count by (cluster) (up{job="quorate"})
          unless count by (cluster) (quorate_findings unless on (cluster, node) quorate_findings{kind="node_waiting"})
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.cluster }}: no node reports findings"
          description: "All nodes may be down. Otherwise, the failure of one would raise no page."
          runbook: "Run `quorate status`, and check the targets of Prometheus. See src/docs/operate/runbook.md#node-down."

  - name: quorate-nodes
    rules:
      - alert: QuorateNodeDown
        expr: up{job="quorate"} == 0
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: Prometheus cannot scrape {{ $labels.node }}"
          description: "The process or its host is down or unreachable. The other nodes serve requests as long as they can form quorums."
          runbook: "On {{ $labels.node }}, run `systemctl status quorate` and `journalctl -u quorate -n 100`. See src/docs/operate/runbook.md#node-down."
      - alert: QuorateNodeFlapping
        expr: changes(up{job="quorate"}[1h]) >= 6 and avg_over_time(up{job="quorate"}[1h]) < 0.5
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.node }} is mostly down, but keeps returning"
          description: "It goes out once its downtime exceeds its uptime by heal_after."
          runbook: "Run `quorate status`, and repair the node. See src/docs/operate/runbook.md#node-down."
      - alert: QuorateNodeUnhealthy
        expr: max by (cluster, node, component) (quorate_component_failing{component=~"data_disk|descriptors|threads"}) == 1
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.node }} fails the health check of its {{ $labels.component }}"
          description: "The node runs, but is unready until the fault ends."
          runbook: "Run `quorate status`, which names the fault. See src/docs/operate/runbook.md#unhealthy-node."
      - alert: QuorateMajorityLoss
        expr: quorate_majority_loss_partitions > 0
        for: 0m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.cluster }}: a majority lost data in {{ $value }} partitions of {{ $labels.node }}"
          description: "All tables may lack acknowledged writes. Items in .cas tables and S3 objects are unavailable until the loss is accepted."
          runbook: "Run `quorate status`, and put back any original disk that still exists before you accept the loss. See src/docs/operate/runbook.md#majority-loss."
      - alert: QuorateDataLoss
        expr: quorate_lost_items > 0 or quorate_lost_partitions > 0
        for: 0m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.node }} has lost items"
          description: "Too few copies are readable for a repair, so requests for those items and their objects fail."
          runbook: "Run `quorate cluster losses`, and check the disks of all owners before you accept the loss. See src/docs/operate/runbook.md#lost-data."
      - alert: QuorateNodeCannotVote
        # A verified node can lack its vote too, which no finding reports.
        expr: quorate_cas_partitions_without_vote > 0 and on (cluster) sum by (cluster) (quorate_cas_operations_total) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.node }} cannot vote in {{ $value }} of its partitions"
          description: "Items in .cas tables tolerate one failure less until the node has compared its data with all other owners."
          runbook: "Run `quorate status` and start any member that is down. See src/docs/operate/runbook.md#linearizable-tables."
      - alert: QuorateUnknownOutcomes
        expr: sum by (cluster) (rate(quorate_cas_operations_total{result="outcome_unknown"}[5m])) > 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: writes to .cas tables end with unknown outcomes"
          description: "Coordinators keep losing their majority after they have proposed a write. Clients must repeat or resolve such writes."
          runbook: "Run `quorate status` and start any member that is down. See src/docs/operate/runbook.md#linearizable-tables."
      - alert: QuorateRebalanceStalled
        expr: >-
          max by (cluster, peer) (quorate_moves_waiting) > 0
          unless on (cluster) sum by (cluster) (increase(quorate_transfer_received_bytes_total[15m])) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: rebalancing is waiting for {{ $labels.peer }} (partitions: {{ $value }})"
          description: "No data has been transferred for 15 minutes. The previous owners keep their copies in the meantime."
          runbook: "Run `quorate cluster progress`. Start {{ $labels.peer }} if it is down. See src/docs/operate/runbook.md#stalled-rebalance."
      - alert: QuorateRestartLoop
        expr: changes(process_start_time_seconds{job="quorate"}[30m]) > 3
        for: 0m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.node }} restarted {{ $value }} times in 30 minutes"
          description: "The process exits shortly after starting."
          runbook: "On {{ $labels.node }}, run `journalctl -u quorate -p err -n 50` and read the last error before each start. See src/docs/operate/runbook.md#node-down."
      - alert: QuorateCertificateExpiresIn30Days
        expr: >-
          quorate_certificate_not_after_seconds - time() < 30 * 86400
          and quorate_certificate_not_after_seconds - time() >= 7 * 86400
        for: 1h
        labels: { severity: ticket }
        annotations: &certificate
          summary: "{{ $labels.cluster }}: the {{ $labels.certificate }} certificate of {{ $labels.node }} expires in {{ $value | humanizeDuration }}"
          description: "Nodes and clients cannot connect once it has expired. An expiring CA must be replaced first (src/docs/operate/certificates.md)."
          runbook: "On the host with the CA key, run `quorate cert renew {{ $labels.node }}`, then copy the key and the certificate to the node. See src/docs/operate/runbook.md#certificate-problems."
      - alert: QuorateCertificateExpiresIn7Days
        expr: >-
          quorate_certificate_not_after_seconds - time() < 7 * 86400
          and quorate_certificate_not_after_seconds - time() >= 86400
        for: 10m
        labels: { severity: page }
        annotations: *certificate
      - alert: QuorateCertificateExpiresIn1Day
        expr: quorate_certificate_not_after_seconds - time() < 86400
        for: 0m
        labels: { severity: page }
        annotations: *certificate

  - name: quorate-replication
    rules:
      - alert: QuorateHintsOld
        expr: quorate_hints_oldest_seconds > 3600
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: the oldest hint on {{ $labels.node }} is {{ $value | humanizeDuration }} old"
          description: "Hinted handoff cannot deliver writes, because their owner is unreachable or rejects them."
          runbook: "Run `quorate status` and bring back the unreachable node. See src/docs/operate/runbook.md#hint-backlog."
      - alert: QuorateHintsRejected
        expr: increase(quorate_hints_rejected_total[15m]) > 0
        for: 0m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.node }} has no space for more hints"
          description: "Writes for the unreachable owner have fewer copies until anti-entropy repairs them."
          runbook: "Bring back the unreachable owner. On {{ $labels.node }}, check `df -h /var/lib/quorate`, and raise storage.hint_bytes_max if there is space. See src/docs/operate/runbook.md#hint-backlog."
      - alert: QuorateRepairOverdue
        # The age is absent until every partition has been compared once. With `for`, it fires at six hours.
        expr: quorate_repair_age_seconds > 5 * 3600 or quorate_partitions_unrepaired > 0
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: anti-entropy is overdue on {{ $labels.node }}"
          description: "Some partitions have not been compared with all other owners, so writes may have fewer copies than the replication factor."
          runbook: "Run `quorate status` and look for an unreachable member or a full disk. See src/docs/operate/runbook.md#overdue-anti-entropy."
      - alert: QuorateObjectGcFailing
        expr: increase(quorate_object_gc_failures_total[1h]) > 20
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: object garbage collection is failing on {{ $labels.node }}"
          description: "Deleted and replaced objects still use disk space. No data is lost."
          runbook: "Run `quorate status`: deleting chunks requires a majority of their owners. See src/docs/operate/runbook.md#object-gc-failures."
      - alert: QuorateLossyRepair
        expr: increase(quorate_lossy_repairs_total[1h]) > 0
        for: 0m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.node }} gave up a lost item"
          description: "An administrator has accepted the loss. The item was replaced with the versions that survive, or removed."
          runbook: "Check the disks of all nodes with `smartctl -a /dev/DISK`, and compare important data with a recent export. See src/docs/operate/runbook.md#corruption."
      - alert: QuorateCorruption
        expr: >-
          quorate_corrupt_column_families > 0 or increase(quorate_corruptions_detected_total[1h]) > 0
          or increase(quorate_chunk_files_corrupt_total[1h]) > 0
          or sum without (reason) (increase(quorate_hints_orphaned_total{reason="corrupt"}[1h])) > 0
        for: 0m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.node }} detected corrupt data on its disk"
          description: "Corrupt items are restored from other replicas, but the disk may be failing."
          runbook: "On {{ $labels.node }}, run `journalctl -u quorate -p err` and `smartctl -a /dev/DISK`. Stop no node unless `quorate cluster can-stop` allows it. See src/docs/operate/runbook.md#corruption."

  - name: quorate-disk
    rules:
      - alert: QuorateDiskFilling
        expr: >-
          predict_linear(quorate_disk_free_bytes[6h], 24 * 3600) < 0
          and quorate_disk_free_bytes / quorate_disk_size_bytes < 0.4
        for: 1h
        labels: { severity: ticket }
        annotations: &disk
          summary: "{{ $labels.cluster }}: the disk of {{ $labels.node }} is filling up"
          description: "Below its disk reserve, a node rejects new values and hints. It exits if it cannot append to its write-ahead log."
          runbook: "On {{ $labels.node }}, run `df -h /var/lib/quorate`. Grow the volume or add a node; never delete files in rocksdb/. See src/docs/operate/runbook.md#disk-full."
      - alert: QuorateDiskNearlyFull
        expr: quorate_disk_free_bytes / quorate_disk_size_bytes < 0.1
        for: 5m
        labels: { severity: page }
        annotations: *disk
      - alert: QuorateChunkDirNearlyFull
        # By default the chunk files share the file system of the data directory, which has its own alert.
        expr: >-
          (quorate_chunk_dir_free_bytes / quorate_chunk_dir_size_bytes < 0.1
          unless quorate_disk_free_bytes / quorate_disk_size_bytes < 0.1)
          or quorate_chunk_dir_free_inodes / quorate_chunk_dir_inodes < 0.1
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.cluster }}: the chunk directory of {{ $labels.node }} is running out of space or inodes"
          description: "Below its reserve, a node rejects new chunks of objects."
          runbook: "On {{ $labels.node }}, run `df -h` and `df -i` on storage.chunk_dir. Grow the volume, add a node or delete objects. See src/docs/operate/runbook.md#chunk-directory."
      - alert: QuorateWriteStalls
        # The finding `write_stall` omits stops that are shorter than 8 seconds.
        expr: >-
          quorate_writes_stopped == 1
          or sum by (cluster, node, instance, job) (increase(quorate_write_stalls_total{kind="stop"}[10m])) > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.cluster }}: RocksDB has stalled writes on {{ $labels.node }}"
          description: "Flushes or compactions cannot keep up: the disk is too slow for the write rate, or another process is using it."
          runbook: "On {{ $labels.node }}, run `iostat -xz 5 3` and `tail -50 /var/lib/quorate/rocksdb/LOG`. See src/docs/operate/runbook.md#slow-disk."
      - alert: QuorateBlockCacheTooSmall
        expr: quorate_filter_and_index_bytes > 0.8 * quorate_block_cache_capacity_bytes
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.node }} is outgrowing its block cache"
          description: "Filters and indexes need over 80% of the block cache. Once they no longer fit, gets and puts need additional disk reads."
          runbook: "Check the memory with `free -h`, then raise storage.block_cache or add a node. See src/docs/operate/runbook.md#block-cache-too-small."

  - name: quorate-feed
    rules:
      # The logs of a busy cluster are short even if nothing reads them, which does no harm.
      - alert: QuorateFeedLogsShort
        expr: >-
          quorate_feed_log_age_seconds < quorate_feed_retention_seconds / 4
          and increase(quorate_feed_rows_trimmed_early_total[15m]) > 0
          and on (cluster) sum by (cluster) (increase(quorate_feed_polls_total[1d])) > 0
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: the feed logs of {{ $labels.node }} reach back only {{ $value | humanizeDuration }}"
          description: "They are trimmed long before feed.retention. A watch that pauses for longer can fail with cursor_expired."
          runbook: "Run `quorate status`, then raise feed.bytes_max or free disk space. See src/docs/operate/runbook.md#change-feed."
      - alert: QuorateFeedPollsRejected
        expr: rate(quorate_feed_polls_rejected_total[5m]) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.node }} has too many watches"
          description: "Some watches are delayed. No change is lost, and other requests are not affected."
          runbook: "On {{ $labels.node }}, run `journalctl -u quorate -g 'feed logs'` to find the client. See src/docs/operate/runbook.md#change-feed."

  - name: quorate-dynamodb
    rules:
      - alert: QuorateDynamoDbBackfillStalled
        expr: >-
          sum by (cluster) (quorate_dynamodb_backfills_pending) > 0
          and sum by (cluster) (increase(quorate_dynamodb_backfilled_items_total[10m])) == 0
        for: 20m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: the backfill of a DynamoDB index makes no progress"
          description: "The index stays CREATING, and cannot be read."
          runbook: "Run `quorate status`: a backfill needs a majority in every partition. See src/docs/operate/runbook.md#dynamodb-sweeper."
      - alert: QuorateDynamoDbSweepOverdue
        expr: quorate_dynamodb_sweep_age_seconds > 12 * 3600
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.node }} has not swept a DynamoDB table for {{ $value | humanizeDuration }}"
          description: "Expired items and old stream records stay, and use disk space."
          runbook: "Run `quorate status`, and see which table is overdue in the web console. See src/docs/operate/runbook.md#dynamodb-sweeper."
      - alert: QuorateDynamoDbSweepFailing
        expr: increase(quorate_dynamodb_sweep_failures_total[10m]) > 0
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: the DynamoDB sweeper keeps failing on {{ $labels.node }}"
          description: "Backfills, TTL and the trimming of streams are delayed. No data is lost."
          runbook: "On {{ $labels.node }}, run `journalctl -u quorate -g DynamoDB`. See src/docs/operate/runbook.md#dynamodb-sweeper."
      - alert: QuorateDynamoDbIndexEntriesRepaired
        expr: sum by (cluster) (increase(quorate_dynamodb_index_entries_repaired_total[1h])) > 0
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: entries of a DynamoDB index were missing"
          description: "Queries of that index have left out items. The entries that were found missing are back."
          runbook: "Run `quorate dynamodb verify TABLE` for each table with an index. See src/docs/operate/runbook.md#dynamodb-sweeper."
      - alert: QuorateDynamoDbTransactionConflicts
        expr: >-
          sum by (cluster) (rate(quorate_dynamodb_transactions_total{outcome="conflict"}[10m]))
          / (sum by (cluster) (rate(quorate_dynamodb_transactions_total[10m])) > 0.1) > 0.25
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $value | humanizePercentage }} of DynamoDB transactions are canceled by conflicts"
          description: "Transactions compete for the same items, and their clients have to retry."
          runbook: "Run `quorate status`, because slow nodes prolong transactions. Otherwise, spread the writes over more items. See src/docs/operate/runbook.md#dynamodb-transactions-and-streams."
      - alert: QuorateDynamoDbStreamLagHigh
        expr: >-
          sum by (cluster) (rate(quorate_dynamodb_stream_lag_seconds_sum[10m]))
          / sum by (cluster) (rate(quorate_dynamodb_stream_lag_seconds_count[10m])) > 3600
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: consumers of DynamoDB streams are {{ $value | humanizeDuration }} behind"
          description: "Records are trimmed after 24 hours, whether or not they were read."
          runbook: "Run `quorate status`. If the cluster is healthy, add consumers or speed them up. See src/docs/operate/runbook.md#dynamodb-transactions-and-streams."

  - name: quorate-quotas
    rules:
      - alert: QuorateStorageQuotaNearlyFull
        expr: max by (cluster, quota) (quorate_quota_usage{quota!~"principal:.*"} / (quorate_quota_limit > 0)) >= 0.9
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.quota }} uses {{ $value | humanizePercentage }} of its storage quota"
          description: "Writes that do not fit are refused. Reads and deletes keep working."
          runbook: "Run `quorate quota list`, then delete data or raise the quota. See src/docs/operate/runbook.md#quota-exceeded."
      - alert: QuorateRateQuotaExceeded
        expr: sum by (cluster, quota) (rate(quorate_quota_rejections_total{quota=~"principal:.*"}[5m])) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.quota }} keeps exceeding its rate quota"
          description: "Some of its requests are refused, and its clients have to retry them."
          runbook: "Run `quorate quota list`, then slow the client down or raise the quota. See src/docs/operate/runbook.md#quota-exceeded."

  - name: quorate-backups
    rules:
      - alert: QuorateNeverBackedUp
        expr: max by (cluster) (quorate_backup_repositories) == 0
        for: 2h
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: no verified backup has been recorded"
          description: "Replication does not protect against a mistaken delete or the loss of a site."
          runbook: "Schedule `quorate backup run`, or find out why it fails. See src/docs/operate/runbook.md#missing-backups."
