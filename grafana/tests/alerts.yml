# Unit tests of the alerting rules. Run them with `promtool test rules grafana/tests/alerts.yml`.
rule_files:
- ../rules.yml
- ../alerts.yml
evaluation_interval: 1m
tests:
- name: 2% failed writes fire the fast burn alert
  interval: 1m
  input_series:
  - series: quorate_request_seconds_bucket{le="0.1", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+980x70
  - series: quorate_responses_total{outcome="ok", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+980x70
  - series: quorate_responses_total{outcome="quorum_not_met", operation="put", cluster="c", node="n1",
      instance="a:1", job="quorate"}
    values: 0+20x70
  - series: quorate_responses_total{outcome="bad_input", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+500x70
  alert_rule_test:
  - eval_time: 1m
    alertname: QuorateErrorBudgetFastBurn
    exp_alerts: []
  - eval_time: 65m
    alertname: QuorateErrorBudgetFastBurn
    exp_alerts:
    - exp_labels:
        cluster: c
        operation: put
        severity: page
      exp_annotations: &error-budget-fast-burn
        summary: 'c: 2% of put requests fail or take over 100 ms'
        description: At this rate the monthly error budget is spent in two days.
        runbook: Run `quorate status` and look for an unreachable or lagging node, then run `journalctl
          -u quorate -p warning --since -1h` on it. See src/docs/operate/runbook.md#slow-requests.
- name: 2% slow writes fire the fast burn alert
  interval: 1m
  input_series:
  - series: quorate_request_seconds_bucket{le="0.1", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+980x70
  - series: quorate_responses_total{outcome="ok", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+1000x70
  - series: quorate_responses_total{outcome="quorum_not_met", operation="put", cluster="c", node="n1",
      instance="a:1", job="quorate"}
    values: 0+0x70
  - series: quorate_responses_total{outcome="bad_input", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+500x70
  alert_rule_test:
  - eval_time: 65m
    alertname: QuorateErrorBudgetFastBurn
    exp_alerts:
    - exp_labels:
        cluster: c
        operation: put
        severity: page
      exp_annotations: *error-budget-fast-burn
- name: 1% failed writes do not fire the fast burn alert
  interval: 1m
  input_series:
  - series: quorate_request_seconds_bucket{le="0.1", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+990x70
  - series: quorate_responses_total{outcome="ok", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+990x70
  - series: quorate_responses_total{outcome="quorum_not_met", operation="put", cluster="c", node="n1",
      instance="a:1", job="quorate"}
    values: 0+10x70
  - series: quorate_responses_total{outcome="bad_input", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+500x70
  alert_rule_test:
  - eval_time: 65m
    alertname: QuorateErrorBudgetFastBurn
    exp_alerts: []
- name: client errors do not burn the budget
  interval: 1m
  input_series:
  - series: quorate_request_seconds_bucket{le="0.1", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+1000x70
  - series: quorate_responses_total{outcome="ok", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+1000x70
  - series: quorate_responses_total{outcome="quorum_not_met", operation="put", cluster="c", node="n1",
      instance="a:1", job="quorate"}
    values: 0+0x70
  - series: quorate_responses_total{outcome="bad_input", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+500x70
  alert_rule_test:
  - eval_time: 65m
    alertname: QuorateErrorBudgetFastBurn
    exp_alerts: []
- name: an idle cluster fires no alert
  interval: 1m
  input_series:
  - series: quorate_responses_total{outcome="ok", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 5x70
  alert_rule_test:
  - eval_time: 65m
    alertname: QuorateErrorBudgetFastBurn
    exp_alerts: []
- name: 1% failed writes for hours fire the slow burn alert
  interval: 1m
  input_series:
  - series: quorate_request_seconds_bucket{le="0.1", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+990x420
  - series: quorate_responses_total{outcome="ok", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+990x420
  - series: quorate_responses_total{outcome="quorum_not_met", operation="put", cluster="c", node="n1",
      instance="a:1", job="quorate"}
    values: 0+10x420
  - series: quorate_responses_total{outcome="bad_input", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+500x420
  alert_rule_test:
  - eval_time: 400m
    alertname: QuorateErrorBudgetSlowBurn
    exp_alerts:
    - exp_labels:
        cluster: c
        operation: put
        severity: ticket
      exp_annotations:
        summary: 'c: 1% of put requests fail or take over 100 ms'
        description: The error rate has been elevated for hours. At this rate the monthly error budget
          is spent in five days.
        runbook: Run `quorate status`, then compare fsync latency, turn duration and replica latency on
          the dashboards. See src/docs/operate/runbook.md#slow-requests.
- name: 0.1% failed writes are within the objective
  interval: 1m
  input_series:
  - series: quorate_request_seconds_bucket{le="0.1", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+999x420
  - series: quorate_responses_total{outcome="ok", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+999x420
  - series: quorate_responses_total{outcome="quorum_not_met", operation="put", cluster="c", node="n1",
      instance="a:1", job="quorate"}
    values: 0+1x420
  - series: quorate_responses_total{outcome="bad_input", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+500x420
  alert_rule_test:
  - eval_time: 400m
    alertname: QuorateErrorBudgetSlowBurn
    exp_alerts: []
- name: sibling warnings with many sibling reads fire
  interval: 1m
  input_series:
  - series: quorate_sibling_warnings_total{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+2x90
  - series: quorate_read_versions_bucket{le="1", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+90x90
  - series: quorate_read_versions_count{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+100x90
  alert_rule_test:
  - eval_time: 10m
    alertname: QuorateSiblingGrowth
    exp_alerts: []
  - eval_time: 80m
    alertname: QuorateSiblingGrowth
    exp_alerts:
    - exp_labels:
        cluster: c
        severity: ticket
      exp_annotations:
        summary: 'c: items keep reaching 16 concurrent versions'
        description: A client creates siblings without merging them. At 64 versions, writes that add another
          are rejected.
        runbook: Find the affected items, read each with `quorate get`, and write the merged value with
          `--context`. See src/docs/operate/runbook.md#too-many-siblings.
- name: a sibling warning alone does not fire
  interval: 1m
  input_series:
  - series: quorate_sibling_warnings_total{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+2x90
  - series: quorate_read_versions_bucket{le="1", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+100x90
  - series: quorate_read_versions_count{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+100x90
  alert_rule_test:
  - eval_time: 80m
    alertname: QuorateSiblingGrowth
    exp_alerts: []
- name: a failed scrape fires
  interval: 1m
  input_series:
  - series: up{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 1x5 0x10
  alert_rule_test:
  - eval_time: 5m
    alertname: QuorateNodeDown
    exp_alerts: []
  - eval_time: 10m
    alertname: QuorateNodeDown
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: ticket
      exp_annotations:
        summary: 'c: Prometheus cannot scrape n1'
        description: The process or its host is down or unreachable. The other nodes serve requests as
          long as they can form quorums.
        runbook: On n1, run `systemctl status quorate` and `journalctl -u quorate -n 100`. See src/docs/operate/runbook.md#node-down.
- name: a failed scrape of another job does not fire
  interval: 1m
  input_series:
  - series: up{job="other"}
    values: '0x10'
  alert_rule_test:
  - eval_time: 10m
    alertname: QuorateNodeDown
    exp_alerts: []
- name: a majority loss fires at once
  interval: 1m
  input_series:
  - series: quorate_majority_loss_partitions{cluster="c", node="n1"}
    values: 0 0 8 8
  alert_rule_test:
  - eval_time: 1m
    alertname: QuorateMajorityLoss
    exp_alerts: []
  - eval_time: 3m
    alertname: QuorateMajorityLoss
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        severity: page
      exp_annotations:
        summary: 'c: a majority lost data in 8 partitions of n1'
        description: All tables may lack acknowledged writes. Items in .cas tables and S3 objects are unavailable until the loss is accepted.
        runbook: Run `quorate status`, and put back any original disk that still exists before you accept the
          loss. See src/docs/operate/runbook.md#majority-loss.
- name: a lost item fires at once
  interval: 1m
  input_series:
  - series: quorate_lost_items{cluster="c", node="n1"}
    values: 0 0 1 1
  alert_rule_test:
  - eval_time: 1m
    alertname: QuorateDataLoss
    exp_alerts: []
  - eval_time: 2m
    alertname: QuorateDataLoss
    exp_alerts:
    - exp_labels: {cluster: c, node: n1, severity: page}
      exp_annotations:
        summary: 'c: n1 has lost items'
        description: Too few copies are readable for a repair, so requests for those items and their objects fail.
        runbook: Run `quorate cluster losses`, and check the disks of all owners before you accept the loss. See src/docs/operate/runbook.md#lost-data.
- name: a node without a vote fires only in a cluster that uses .cas tables
  interval: 1m
  input_series:
  - series: quorate_cas_partitions_without_vote{cluster="c", node="n1"}
    values: 8x30
  - series: quorate_cas_operations_total{cluster="c", node="n2", result="applied"}
    values: 0x10 5x20
  alert_rule_test:
  - eval_time: 10m
    alertname: QuorateNodeCannotVote
    exp_alerts: []
  - eval_time: 20m
    alertname: QuorateNodeCannotVote
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        severity: ticket
      exp_annotations:
        summary: 'c: n1 cannot vote in 8 of its partitions'
        description: Items in .cas tables tolerate one failure less until the node has compared its data with all other owners.
        runbook: Run `quorate status` and start any member that is down. See src/docs/operate/runbook.md#linearizable-tables.
- name: lasting unknown outcomes fire, and those of one failover do not
  interval: 1m
  input_series:
  - series: quorate_cas_operations_total{cluster="c", node="n1", result="outcome_unknown"}
    values: 0 50x19 50+3x20
  alert_rule_test:
  - eval_time: 12m
    alertname: QuorateUnknownOutcomes
    exp_alerts: []
  - eval_time: 38m
    alertname: QuorateUnknownOutcomes
    exp_alerts:
    - exp_labels:
        cluster: c
        severity: ticket
      exp_annotations:
        summary: 'c: writes to .cas tables end with unknown outcomes'
        description: Coordinators keep losing their majority after they have proposed a write. Clients must repeat or resolve such writes.
        runbook: Run `quorate status` and start any member that is down. See src/docs/operate/runbook.md#linearizable-tables.
- name: a restart loop fires
  interval: 1m
  input_series:
  - series: process_start_time_seconds{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 100 200 300 400 500 600x10
  alert_rule_test:
  - eval_time: 8m
    alertname: QuorateRestartLoop
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: page
      exp_annotations:
        summary: 'c: n1 restarted 5 times in 30 minutes'
        description: The process exits shortly after starting.
        runbook: On n1, run `journalctl -u quorate -p err -n 50` and read the last error before each start.
          See src/docs/operate/runbook.md#node-down.
- name: a single restart does not fire
  interval: 1m
  input_series:
  - series: process_start_time_seconds{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 100x5 400x10
  alert_rule_test:
  - eval_time: 8m
    alertname: QuorateRestartLoop
    exp_alerts: []
- name: certificate expiry in 29 days opens a ticket
  interval: 1m
  input_series:
  - series: quorate_certificate_not_after_seconds{certificate="node", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 2511000x100
  alert_rule_test:
  - eval_time: 30m
    alertname: QuorateCertificateExpiresIn30Days
    exp_alerts: []
  - eval_time: 90m
    alertname: QuorateCertificateExpiresIn30Days
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        certificate: node
        severity: ticket
      exp_annotations:
        summary: 'c: the node certificate of n1 expires in 29d 0h 0m 0s'
        description: Nodes and clients cannot connect once it has expired. An expiring CA must be replaced
          first (src/docs/operate/certificates.md).
        runbook: On the host with the CA key, run `quorate cert renew n1`, then copy the key and the certificate
          to the node. See src/docs/operate/runbook.md#certificate-problems.
- name: certificate expiry in 31 days does not fire
  interval: 1m
  input_series:
  - series: quorate_certificate_not_after_seconds{certificate="node", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 2683800x100
  alert_rule_test:
  - eval_time: 90m
    alertname: QuorateCertificateExpiresIn30Days
    exp_alerts: []
- name: certificate expiry in 6 days clears the 30-day alert
  interval: 1m
  input_series:
  - series: quorate_certificate_not_after_seconds{certificate="node", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 518400x100
  alert_rule_test:
  - eval_time: 90m
    alertname: QuorateCertificateExpiresIn30Days
    exp_alerts: []
- name: certificate expiry in 6 days pages
  interval: 1m
  input_series:
  - series: quorate_certificate_not_after_seconds{certificate="node", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 520200x100
  alert_rule_test:
  - eval_time: 30m
    alertname: QuorateCertificateExpiresIn7Days
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        certificate: node
        severity: page
      exp_annotations:
        summary: 'c: the node certificate of n1 expires in 6d 0h 0m 0s'
        description: Nodes and clients cannot connect once it has expired. An expiring CA must be replaced
          first (src/docs/operate/certificates.md).
        runbook: On the host with the CA key, run `quorate cert renew n1`, then copy the key and the certificate
          to the node. See src/docs/operate/runbook.md#certificate-problems.
- name: certificate expiry in 12 hours pages
  interval: 1m
  input_series:
  - series: quorate_certificate_not_after_seconds{certificate="node", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 45000x100
  alert_rule_test:
  - eval_time: 30m
    alertname: QuorateCertificateExpiresIn1Day
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        certificate: node
        severity: page
      exp_annotations:
        summary: 'c: the node certificate of n1 expires in 12h 0m 0s'
        description: Nodes and clients cannot connect once it has expired. An expiring CA must be replaced
          first (src/docs/operate/certificates.md).
        runbook: On the host with the CA key, run `quorate cert renew n1`, then copy the key and the certificate
          to the node. See src/docs/operate/runbook.md#certificate-problems.
- name: certificate expiry in 12 hours clears the 7-day alert
  interval: 1m
  input_series:
  - series: quorate_certificate_not_after_seconds{certificate="node", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 45000x100
  alert_rule_test:
  - eval_time: 30m
    alertname: QuorateCertificateExpiresIn7Days
    exp_alerts: []
- name: a hung data disk fires after a minute
  interval: 1m
  input_series:
  - series: quorate_component_failing{component="data_disk", cluster="c", node="n1"}
    values: 0x5 1x5
  alert_rule_test:
  - eval_time: 6m
    alertname: QuorateNodeUnhealthy
    exp_alerts: []
  - eval_time: 8m
    alertname: QuorateNodeUnhealthy
    exp_alerts:
    - exp_labels: { cluster: c, node: n1, component: data_disk, severity: page }
      exp_annotations:
        summary: 'c: n1 fails the health check of its data_disk'
        description: The node runs, but is unready until the fault ends.
        runbook: Run `quorate status`, which names the fault. See src/docs/operate/runbook.md#unhealthy-node.
- name: hints older than an hour fire
  interval: 1m
  input_series:
  - series: quorate_hints_oldest_seconds{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 3000+60x30
  alert_rule_test:
  - eval_time: 12m
    alertname: QuorateHintsOld
    exp_alerts: []
  - eval_time: 20m
    alertname: QuorateHintsOld
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: ticket
      exp_annotations:
        summary: 'c: the oldest hint on n1 is 1h 10m 0s old'
        description: Hinted handoff cannot deliver writes, because their owner is unreachable or rejects
          them.
        runbook: Run `quorate status` and bring back the unreachable node. See src/docs/operate/runbook.md#hint-backlog.
- name: rejected hints fire
  interval: 1m
  input_series:
  - series: quorate_hints_rejected_total{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0x5 3x10
  alert_rule_test:
  - eval_time: 4m
    alertname: QuorateHintsRejected
    exp_alerts: []
  - eval_time: 8m
    alertname: QuorateHintsRejected
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: ticket
      exp_annotations:
        summary: 'c: n1 has no space for more hints'
        description: Writes for the unreachable owner have fewer copies until anti-entropy repairs them.
        runbook: Bring back the unreachable owner. On n1, check `df -h /var/lib/quorate`, and raise storage.hint_bytes_max
          if there is space. See src/docs/operate/runbook.md#hint-backlog.
- name: a repair age over six hours fires
  interval: 1m
  input_series:
  - series: quorate_repair_age_seconds{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 17400+60x80
  alert_rule_test:
  - eval_time: 70m
    alertname: QuorateRepairOverdue
    exp_alerts: []
  - eval_time: 71m
    alertname: QuorateRepairOverdue
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: ticket
      exp_annotations: &repair-overdue
        summary: 'c: anti-entropy is overdue on n1'
        description: Some partitions have not been compared with all other owners, so writes may have
          fewer copies than the replication factor.
        runbook: Run `quorate status` and look for an unreachable member or a full disk. See src/docs/operate/runbook.md#overdue-anti-entropy.
- name: partitions unrepaired since startup fire
  interval: 1m
  input_series:
  - series: quorate_partitions_unrepaired{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 5x100
  alert_rule_test:
  - eval_time: 50m
    alertname: QuorateRepairOverdue
    exp_alerts: []
  - eval_time: 70m
    alertname: QuorateRepairOverdue
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: ticket
      exp_annotations: *repair-overdue
- name: a corrupt column family fires
  interval: 1m
  input_series:
  - series: quorate_corrupt_column_families{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0x5 1x10
  - series: quorate_corruptions_detected_total{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: '0x15'
  alert_rule_test:
  - eval_time: 5m
    alertname: QuorateCorruption
    exp_alerts: []
  - eval_time: 8m
    alertname: QuorateCorruption
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: page
      exp_annotations: &corruption
        summary: 'c: n1 detected corrupt data on its disk'
        description: Corrupt items are restored from other replicas, but the disk may
          be failing.
        runbook: On n1, run `journalctl -u quorate -p err` and `smartctl -a /dev/DISK`. Stop no node unless `quorate cluster can-stop` allows it. See src/docs/operate/runbook.md#corruption.
- name: detected corruption fires
  interval: 1m
  input_series:
  - series: quorate_corrupt_column_families{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: '0x15'
  - series: quorate_corruptions_detected_total{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0x5 1x10
  alert_rule_test:
  - eval_time: 5m
    alertname: QuorateCorruption
    exp_alerts: []
  - eval_time: 8m
    alertname: QuorateCorruption
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: page
      exp_annotations: *corruption
- name: a corrupt chunk file fires
  interval: 1m
  input_series:
  - series: quorate_corrupt_column_families{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: '0x15'
  - series: quorate_chunk_files_corrupt_total{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0x5 1x10
  alert_rule_test:
  - eval_time: 5m
    alertname: QuorateCorruption
    exp_alerts: []
  - eval_time: 8m
    alertname: QuorateCorruption
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: page
      exp_annotations: *corruption
- name: a corrupt hint fires
  interval: 1m
  input_series:
  - series: quorate_hints_orphaned_total{reason="corrupt", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0x5 1x10
  alert_rule_test:
  - eval_time: 5m
    alertname: QuorateCorruption
    exp_alerts: []
  - eval_time: 8m
    alertname: QuorateCorruption
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: page
      exp_annotations: *corruption
- name: a disk that fills within a day fires
  interval: 1m
  input_series:
  - series: quorate_disk_free_bytes{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 45000-30x900
  - series: quorate_disk_size_bytes{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 100000x900
  alert_rule_test:
  - eval_time: 100m
    alertname: QuorateDiskFilling
    exp_alerts: []
  - eval_time: 600m
    alertname: QuorateDiskFilling
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: ticket
      exp_annotations: &disk-filling
        summary: 'c: the disk of n1 is filling up'
        description: Below its disk reserve, a node rejects new values and hints. It exits if it cannot
          append to its write-ahead log.
        runbook: On n1, run `df -h /var/lib/quorate`. Grow the volume or add a node; never delete files
          in rocksdb/. See src/docs/operate/runbook.md#disk-full.
- name: a disk that fills slowly does not fire
  interval: 1m
  input_series:
  - series: quorate_disk_free_bytes{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 90000-1x900
  - series: quorate_disk_size_bytes{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 100000x900
  alert_rule_test:
  - eval_time: 600m
    alertname: QuorateDiskFilling
    exp_alerts: []
- name: a nearly full chunk directory fires
  interval: 1m
  input_series:
  - series: quorate_chunk_dir_free_bytes{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 9x20
  - series: quorate_chunk_dir_size_bytes{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 100x20
  alert_rule_test:
  - eval_time: 10m
    alertname: QuorateChunkDirNearlyFull
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: page
      exp_annotations: &chunk-dir-nearly-full
        summary: 'c: the chunk directory of n1 is running out of space or inodes'
        description: Below its reserve, a node rejects new chunks of objects.
        runbook: On n1, run `df -h` and `df -i` on storage.chunk_dir. Grow the volume, add a node or delete objects.
          See src/docs/operate/runbook.md#chunk-directory.
- name: a chunk directory with few inodes fires
  interval: 1m
  input_series:
  - series: quorate_chunk_dir_free_inodes{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 9x20
  - series: quorate_chunk_dir_inodes{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 100x20
  alert_rule_test:
  - eval_time: 10m
    alertname: QuorateChunkDirNearlyFull
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: page
      exp_annotations: *chunk-dir-nearly-full
- name: a chunk directory on a nearly full data disk does not fire too
  interval: 1m
  input_series:
  - series: quorate_chunk_dir_free_bytes{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 9x20
  - series: quorate_chunk_dir_size_bytes{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 100x20
  - series: quorate_disk_free_bytes{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 9x20
  - series: quorate_disk_size_bytes{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 100x20
  alert_rule_test:
  - eval_time: 10m
    alertname: QuorateChunkDirNearlyFull
    exp_alerts: []
- name: a nearly full disk fires
  interval: 1m
  input_series:
  - series: quorate_disk_free_bytes{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 9000x900
  - series: quorate_disk_size_bytes{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 100000x900
  alert_rule_test:
  - eval_time: 10m
    alertname: QuorateDiskNearlyFull
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: page
      exp_annotations: *disk-filling
- name: filters and indexes that nearly fill the block cache fire
  interval: 1m
  input_series:
  - series: quorate_filter_and_index_bytes{cluster="c", node="n1"}
    values: 70x70 90x70
  - series: quorate_block_cache_capacity_bytes{cluster="c", node="n1"}
    values: 100x140
  alert_rule_test:
  - eval_time: 100m
    alertname: QuorateBlockCacheTooSmall
    exp_alerts: []
  - eval_time: 135m
    alertname: QuorateBlockCacheTooSmall
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        severity: ticket
      exp_annotations:
        summary: 'c: n1 is outgrowing its block cache'
        description: Filters and indexes need over 80% of the block cache.
          Once they no longer fit, gets and puts need additional disk reads.
        runbook: Check the memory with `free -h`, then raise storage.block_cache or add a node.
          See src/docs/operate/runbook.md#block-cache-too-small.
- name: a write stop fires
  interval: 1m
  input_series:
  - series: quorate_write_stalls_total{kind="stop", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0x5 1x20
  - series: quorate_writes_stopped{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: '0x25'
  alert_rule_test:
  - eval_time: 5m
    alertname: QuorateWriteStalls
    exp_alerts: []
  - eval_time: 10m
    alertname: QuorateWriteStalls
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: page
      exp_annotations:
        summary: 'c: RocksDB has stalled writes on n1'
        description: 'Flushes or compactions cannot keep up: the disk is too slow for the write rate,
          or another process is using it.'
        runbook: On n1, run `iostat -xz 5 3` and `tail -50 /var/lib/quorate/rocksdb/LOG`. See src/docs/operate/runbook.md#slow-disk.
- name: write delays do not fire
  interval: 1m
  input_series:
  - series: quorate_write_stalls_total{kind="delay", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+5x20
  - series: quorate_write_stalls_total{kind="stop", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: '0x20'
  - series: quorate_writes_stopped{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: '0x25'
  alert_rule_test:
  - eval_time: 15m
    alertname: QuorateWriteStalls
    exp_alerts: []
- name: a blocked move fires
  interval: 1m
  input_series:
  - series: quorate_moves_waiting{cluster="c", node="n1", peer="n3", instance="a:1", job="quorate"}
    values: 2x40
  - series: quorate_transfer_received_bytes_total{cluster="c", node="n4", instance="d:1", job="quorate"}
    values: 0+1000x5 5000x40
  alert_rule_test:
  - eval_time: 18m
    alertname: QuorateRebalanceStalled
    exp_alerts: []
  - eval_time: 38m
    alertname: QuorateRebalanceStalled
    exp_alerts:
    - exp_labels:
        cluster: c
        peer: n3
        severity: ticket
      exp_annotations:
        summary: 'c: rebalancing is waiting for n3 (partitions: 2)'
        description: No data has been transferred for 15 minutes. The previous owners keep their copies
          in the meantime.
        runbook: Run `quorate cluster progress`. Start n3 if it is down. See src/docs/operate/runbook.md#stalled-rebalance.
- name: DynamoDB server errors fire above one percent
  interval: 1m
  input_series:
  - series: quorate_dynamodb_requests_total{cluster="c", node="n1", operation="GetItem", outcome="ok"}
    values: 0+1000x60
  - series: quorate_dynamodb_server_errors_total{cluster="c", node="n1"}
    values: 0+5x30 200+50x29
  alert_rule_test:
  - eval_time: 30m
    alertname: QuorateDynamoDbServerErrors
    exp_alerts: []
  - eval_time: 55m
    alertname: QuorateDynamoDbServerErrors
    exp_alerts:
    - exp_labels:
        cluster: c
        severity: page
      exp_annotations:
        summary: 'c: 5% of DynamoDB requests fail with status 500 or 503'
        description: The nodes retry for 10 seconds before they report such an error, so some items have no majority,
          or a disk is full.
        runbook: Run `quorate status`, and start the nodes that are down. See src/docs/operate/runbook.md#dynamodb-api.
- name: a backfill fires only once it stops advancing
  interval: 1m
  input_series:
  - series: quorate_dynamodb_backfills_pending{cluster="c", node="n1"}
    values: 1x100
  - series: quorate_dynamodb_backfilled_items_total{cluster="c", node="n1"}
    values: 0+10x40 400x59
  alert_rule_test:
  - eval_time: 55m
    alertname: QuorateDynamoDbBackfillStalled
    exp_alerts: []
  - eval_time: 80m
    alertname: QuorateDynamoDbBackfillStalled
    exp_alerts:
    - exp_labels:
        cluster: c
        severity: ticket
      exp_annotations:
        summary: 'c: the backfill of a DynamoDB index makes no progress'
        description: 'The index stays CREATING, and cannot be read.'
        runbook: 'Run `quorate status`: a backfill needs a majority in every partition. See
          src/docs/operate/runbook.md#dynamodb-sweeper.'
- name: a sweep that is over 12 hours old fires
  interval: 1m
  input_series:
  - series: quorate_dynamodb_sweep_age_seconds{cluster="c", node="n1"}
    values: 3600x30 46800x30
  alert_rule_test:
  - eval_time: 30m
    alertname: QuorateDynamoDbSweepOverdue
    exp_alerts: []
  - eval_time: 55m
    alertname: QuorateDynamoDbSweepOverdue
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        severity: ticket
      exp_annotations:
        summary: 'c: n1 has not swept a DynamoDB table for 13h 0m 0s'
        description: 'Expired items and old stream records stay, and use disk space.'
        runbook: 'Run `quorate status`, and see which table is overdue in the web console. See
          src/docs/operate/runbook.md#dynamodb-sweeper.'
- name: sweeper failures fire only if they last
  interval: 1m
  input_series:
  - series: quorate_dynamodb_sweep_failures_total{cluster="c", node="n1"}
    values: 0+1x20 20x59 20+1x90
  alert_rule_test:
  - eval_time: 70m
    alertname: QuorateDynamoDbSweepFailing
    exp_alerts: []
  - eval_time: 160m
    alertname: QuorateDynamoDbSweepFailing
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        severity: ticket
      exp_annotations:
        summary: 'c: the DynamoDB sweeper keeps failing on n1'
        description: 'Backfills, TTL and the trimming of streams are delayed. No data is lost.'
        runbook: 'On n1, run `journalctl -u quorate -g DynamoDB`. See src/docs/operate/runbook.md#dynamodb-sweeper.'
- name: a repaired index entry fires
  interval: 1m
  input_series:
  - series: quorate_dynamodb_index_entries_repaired_total{cluster="c", node="n1"}
    values: 0x30 3x30
  alert_rule_test:
  - eval_time: 30m
    alertname: QuorateDynamoDbIndexEntriesRepaired
    exp_alerts: []
  - eval_time: 40m
    alertname: QuorateDynamoDbIndexEntriesRepaired
    exp_alerts:
    - exp_labels:
        cluster: c
        severity: ticket
      exp_annotations:
        summary: 'c: entries of a DynamoDB index were missing'
        description: 'Queries of that index have left out items. The entries that were found missing are back.'
        runbook: 'Run `quorate dynamodb verify TABLE` for each table with an index. See
          src/docs/operate/runbook.md#dynamodb-sweeper.'
- name: transaction conflicts fire above a quarter
  interval: 1m
  input_series:
  - series: quorate_dynamodb_transactions_total{cluster="c", node="n1", outcome="committed"}
    values: 0+60x120
  - series: quorate_dynamodb_transactions_total{cluster="c", node="n1", outcome="conflict"}
    values: 0+6x50 300+60x69
  alert_rule_test:
  - eval_time: 50m
    alertname: QuorateDynamoDbTransactionConflicts
    exp_alerts: []
  - eval_time: 110m
    alertname: QuorateDynamoDbTransactionConflicts
    exp_alerts:
    - exp_labels:
        cluster: c
        severity: ticket
      exp_annotations:
        summary: 'c: 50% of DynamoDB transactions are canceled by conflicts'
        description: 'Transactions compete for the same items, and their clients have to retry.'
        runbook: 'Run `quorate status`, because slow nodes prolong transactions. Otherwise, spread the writes over
          more items. See src/docs/operate/runbook.md#dynamodb-transactions-and-streams.'
- name: stream lag fires above an hour
  interval: 1m
  input_series:
  - series: quorate_dynamodb_stream_lag_seconds_count{cluster="c", node="n1"}
    values: 0+1x120
  - series: quorate_dynamodb_stream_lag_seconds_sum{cluster="c", node="n1"}
    values: 0+2x50 100+7200x69
  alert_rule_test:
  - eval_time: 50m
    alertname: QuorateDynamoDbStreamLagHigh
    exp_alerts: []
  - eval_time: 110m
    alertname: QuorateDynamoDbStreamLagHigh
    exp_alerts:
    - exp_labels:
        cluster: c
        severity: ticket
      exp_annotations:
        summary: 'c: consumers of DynamoDB streams are 2h 0m 0s behind'
        description: 'Records are trimmed after 24 hours, whether or not they were read.'
        runbook: 'Run `quorate status`. If the cluster is healthy, add consumers or speed them up. See
          src/docs/operate/runbook.md#dynamodb-transactions-and-streams.'
- name: repeated object GC failures fire
  interval: 1m
  input_series:
  - series: quorate_object_gc_failures_total{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0x60 0+1x150
  alert_rule_test:
  - eval_time: 110m
    alertname: QuorateObjectGcFailing
    exp_alerts: []
  - eval_time: 170m
    alertname: QuorateObjectGcFailing
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: ticket
      exp_annotations:
        summary: 'c: object garbage collection is failing on n1'
        description: Deleted and replaced objects still use disk space. No data is lost.
        runbook: 'Run `quorate status`: deleting chunks requires a majority of their owners. See src/docs/operate/runbook.md#object-gc-failures.'
- name: a lossy repair fires
  interval: 1m
  input_series:
  - series: quorate_lossy_repairs_total{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0x10 1x10
  alert_rule_test:
  - eval_time: 5m
    alertname: QuorateLossyRepair
    exp_alerts: []
  - eval_time: 15m
    alertname: QuorateLossyRepair
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: page
      exp_annotations:
        summary: 'c: n1 gave up a lost item'
        description: An administrator has accepted the loss. The item was replaced with the versions that survive, or removed.
        runbook: Check the disks of all nodes with `smartctl -a /dev/DISK`, and compare important data
          with a recent export. See src/docs/operate/runbook.md#corruption.
- name: a daily backup pages two hours after it was due
  # The backup is 26 hours old at minute 20, and the next round of findings reports it.
  interval: 1m
  input_series:
  - series: quorate_findings{cluster="c", node="n1", kind="backup_stale", severity="critical"}
    values: _x21 1x10
  promql_expr_test:
  - expr: count by (severity, kind) (ALERTS{alertstate="firing"})
    eval_time: 21m
    exp_samples: []
  - expr: count by (severity, kind) (ALERTS{alertstate="firing"})
    eval_time: 22m
    exp_samples:
    - {labels: '{severity="page", kind="backup_stale"}', value: 1}
- name: a backup with the default interval pages when it is an hour old
  interval: 1m
  input_series:
  - series: quorate_findings{cluster="c", node="n1", kind="backup_stale", severity="critical"}
    values: _x61 1x10
  promql_expr_test:
  - expr: count by (severity, kind) (ALERTS{alertstate="firing"})
    eval_time: 61m
    exp_samples: []
  - expr: count by (severity, kind) (ALERTS{alertstate="firing"})
    eval_time: 62m
    exp_samples:
    - {labels: '{severity="page", kind="backup_stale"}', value: 1}
- name: a cluster without a backup fires after two hours
  interval: 2m
  input_series:
  - series: quorate_backup_repositories{cluster="c", node="n1"}
    values: '0x70'
  - series: quorate_backup_repositories{cluster="d", node="n1"}
    values: '0x70'
  - series: quorate_backup_repositories{cluster="d", node="n2"}
    values: 0x30 1x40
  alert_rule_test:
  - eval_time: 110m
    alertname: QuorateNeverBackedUp
    exp_alerts: []
  - eval_time: 130m
    alertname: QuorateNeverBackedUp
    exp_alerts:
    - exp_labels:
        cluster: c
        severity: ticket
      exp_annotations:
        summary: 'c: no verified backup has been recorded'
        description: Replication does not protect against a mistaken delete or the loss of a site.
        runbook: Schedule `quorate backup run`, or find out why it fails. See src/docs/operate/runbook.md#missing-backups.
- name: a nearly full storage quota and a lasting excess of a rate quota fire
  interval: 1m
  input_series:
  - series: quorate_quota_limit{cluster="c", node="n1", quota="table:full"}
    values: '100x30'
  - series: quorate_quota_usage{cluster="c", node="n1", quota="table:full"}
    values: '95x30'
  - series: quorate_quota_limit{cluster="c", node="n1", quota="bucket:half"}
    values: '100x30'
  - series: quorate_quota_usage{cluster="c", node="n1", quota="bucket:half"}
    values: '50x30'
  - series: quorate_quota_limit{cluster="c", node="n1", quota="principal:busy"}
    values: '100x30'
  - series: quorate_quota_usage{cluster="c", node="n1", quota="principal:busy"}
    values: '200x30'
  - series: quorate_quota_rejections_total{cluster="c", node="n1", quota="principal:busy"}
    values: '0+100x30'
  - series: quorate_quota_rejections_total{cluster="c", node="n1", quota="principal:burst"}
    values: 0x5 100x25
  alert_rule_test:
  - eval_time: 20m
    alertname: QuorateStorageQuotaNearlyFull
    exp_alerts:
    - exp_labels:
        cluster: c
        quota: table:full
        severity: ticket
      exp_annotations:
        summary: 'c: table:full uses 95% of its storage quota'
        description: Writes that do not fit are refused. Reads and deletes keep working.
        runbook: Run `quorate quota list`, then delete data or raise the quota. See src/docs/operate/runbook.md#quota-exceeded.
  - eval_time: 25m
    alertname: QuorateRateQuotaExceeded
    exp_alerts:
    - exp_labels:
        cluster: c
        quota: principal:busy
        severity: ticket
      exp_annotations:
        summary: 'c: principal:busy keeps exceeding its rate quota'
        description: Some of its requests are refused, and its clients have to retry them.
        runbook: Run `quorate quota list`, then slow the client down or raise the quota. See
          src/docs/operate/runbook.md#quota-exceeded.
- name: a finding fires once for the cluster
  interval: 1m
  input_series:
  - series: quorate_findings{cluster="c", node="n1", kind="no_quorum", severity="critical"}
    values: 1x70
  - series: quorate_findings{cluster="c", node="n2", kind="no_quorum", severity="critical"}
    values: 1x70
  - series: quorate_findings{cluster="c", node="n1", kind="zone_failure_not_survived", severity="warning"}
    values: 1x70
  - series: quorate_findings{cluster="c", node="n1", kind="failure_tolerance", severity="info"}
    values: 1x70
  alert_rule_test:
  - eval_time: 1m
    alertname: QuorateCriticalFinding
    exp_alerts:
    - exp_labels: {cluster: c, kind: no_quorum, severity: page}
      exp_annotations:
        summary: 'c: quorate status reports no_quorum'
        description: The finding states its effect on users, and its remedies with the safest first.
        runbook: Run `quorate status`, or open the web console. See src/docs/reference/findings.md#no_quorum,
          which links to the procedure.
  - eval_time: 60m
    alertname: QuorateWarningFinding
    exp_alerts:
    - exp_labels: {cluster: c, kind: zone_failure_not_survived, severity: ticket}
      exp_annotations:
        summary: 'c: quorate status reports zone_failure_not_survived'
        description: The finding states its effect on users, and its remedies with the safest first.
        runbook: Run `quorate status`, or open the web console.
          See src/docs/reference/findings.md#zone_failure_not_survived,
          which links to the procedure.
- name: warnings that last an hour are tickets
  interval: 1m
  input_series:
  - series: quorate_findings{cluster="c", node="n1", kind="chunk_dir_failing", severity="warning"}
    values: 1x60
  - series: quorate_findings{cluster="c", node="n1", kind="certificate_reload_failing", severity="warning"}
    values: 1x60
  - series: quorate_findings{cluster="c", node="n1", kind="clock_skew", severity="warning"}
    values: 1x60
  - series: quorate_findings{cluster="c", node="n1", kind="link_down", severity="warning"}
    values: 1x60
  - series: quorate_findings{cluster="c", node="n1", kind="metadata_mismatch", severity="warning"}
    values: 1x60
  - series: quorate_findings{cluster="c", node="n1", kind="node_unverified", severity="warning"}
    values: 1x60
  - series: quorate_findings{cluster="c", node="n1", kind="purge_stalled", severity="warning"}
    values: 1x60
  - series: quorate_findings{cluster="c", node="n1", kind="slow_disk", severity="warning"}
    values: 1x60
  promql_expr_test:
  - expr: count by (severity, kind) (ALERTS{alertstate="firing"})
    eval_time: 59m
    exp_samples: []
  - expr: count by (severity, kind) (ALERTS{alertstate="firing"})
    eval_time: 60m
    exp_samples:
    - {labels: '{severity="ticket", kind="chunk_dir_failing"}', value: 1}
    - {labels: '{severity="ticket", kind="certificate_reload_failing"}', value: 1}
    - {labels: '{severity="ticket", kind="clock_skew"}', value: 1}
    - {labels: '{severity="ticket", kind="link_down"}', value: 1}
    - {labels: '{severity="ticket", kind="metadata_mismatch"}', value: 1}
    - {labels: '{severity="ticket", kind="node_unverified"}', value: 1}
    - {labels: '{severity="ticket", kind="purge_stalled"}', value: 1}
    - {labels: '{severity="ticket", kind="slow_disk"}', value: 1}
- name: the findings of a rolling restart fire no alert
  # Each node is down for less than a minute, which is critical in a cluster that cannot heal.
  interval: 1m
  input_series:
  - series: quorate_findings{cluster="c", node="n1", kind="node_down", severity="critical"}
    values: _ 1 stale _ 1 stale _ 1 stale
  - series: quorate_findings{cluster="c", node="n1", kind="healing_blocked", severity="critical"}
    values: _ 1 stale _ 1 stale _ 1 stale
  - series: quorate_findings{cluster="c", node="n1", kind="link_down", severity="warning"}
    values: _ 1x8 stale
  promql_expr_test:
  - expr: last_over_time(ALERTS{alertstate="firing"}[2h])
    eval_time: 70m
    exp_samples: []
- name: a death that cannot be healed pages after a minute
  interval: 1m
  input_series:
  - series: up{cluster="c", node="n3", job="quorate"}
    values: 1x4 0x10
  - series: quorate_findings{cluster="c", node="n1", kind="failure_tolerance", severity="info"}
    values: 1x15
  - series: quorate_findings{cluster="c", node="n1", kind="node_down", severity="critical"}
    values: _x5 1x10
  - series: quorate_findings{cluster="c", node="n2", kind="node_down", severity="critical"}
    values: _x5 1x10
  - series: quorate_findings{cluster="c", node="n1", kind="healing_blocked", severity="critical"}
    values: _x5 1x10
  promql_expr_test:
  - expr: count by (severity, kind) (ALERTS{alertstate="firing", severity="page"})
    eval_time: 5m
    exp_samples: []
  - expr: count by (severity, kind) (ALERTS{alertstate="firing", severity="page"})
    eval_time: 6m
    exp_samples:
    - {labels: '{severity="page", kind="node_down"}', value: 1}
    - {labels: '{severity="page", kind="healing_blocked"}', value: 1}
- name: a node that keeps returning is a ticket
  interval: 1m
  input_series:
  - series: up{cluster="c", node="n1", job="quorate"}
    values: 1 0x10 1 0x10 1 0x10 1 0x10
  alert_rule_test:
  - eval_time: 20m
    alertname: QuorateNodeFlapping
    exp_alerts: []
  - eval_time: 40m
    alertname: QuorateNodeFlapping
    exp_alerts:
    - exp_labels: { cluster: c, node: n1, job: quorate, severity: ticket }
      exp_annotations:
        summary: 'c: n1 is mostly down, but keeps returning'
        description: It goes out once its downtime exceeds its uptime by heal_after.
        runbook: Run `quorate status`, and repair the node. See src/docs/operate/runbook.md#node-down.
- name: a blocked rebuild pages
  interval: 1m
  input_series:
  - series: quorate_findings{cluster="c", node="n1", kind="node_down", severity="warning"}
    values: 1x5
  - series: quorate_findings{cluster="c", node="n1", kind="healing_blocked", severity="critical"}
    values: 1x5
  promql_expr_test:
  - expr: count by (alertname) (last_over_time(ALERTS{severity="page", alertstate="firing"}[2h]))
    eval_time: 1m
    exp_samples:
    - labels: '{alertname="QuorateCriticalFinding"}'
      value: 1
- name: a healed death pages only once node_out is critical
  interval: 1m
  input_series:
  - series: up{cluster="c", node="n5", job="quorate"}
    values: '0x100'
  - series: quorate_hints_rejected_total{cluster="c", node="n1"}
    values: 0+1x100
  - series: quorate_findings{cluster="c", node="n1", kind="node_down", severity="warning"}
    values: 1x100
  - series: quorate_findings{cluster="c", node="n1", kind="healing", severity="info"}
    values: _x15 1x40 stale
  - series: quorate_transfer_received_bytes_total{cluster="c", node="n1"}
    values: 0x15 0+1000x35 35000x50
  - series: quorate_findings{cluster="c", node="n1", kind="node_out", severity="warning"}
    values: _x15 1x74 stale
  - series: quorate_findings{cluster="c", node="n1", kind="node_out", severity="critical"}
    values: _x90 1x10
  promql_expr_test:
  - expr: count by (alertname) (last_over_time(ALERTS{severity="page", alertstate="firing"}[2h]))
    eval_time: 89m
    exp_samples: []
  - expr: count by (alertname) (last_over_time(ALERTS{severity="page", alertstate="firing"}[2h]))
    eval_time: 95m
    exp_samples:
    - labels: '{alertname="QuorateCriticalFinding"}'
      value: 1
- name: healing that transfers nothing pages after 15 minutes
  interval: 1m
  input_series:
  - series: quorate_findings{cluster="c", node="n1", kind="healing", severity="info"}
    values: _x10 1x30
  - series: quorate_transfer_received_bytes_total{cluster="c", node="n1"}
    values: '0x40'
  alert_rule_test:
  - eval_time: 24m
    alertname: QuorateHealingStalled
    exp_alerts: []
  - eval_time: 25m
    alertname: QuorateHealingStalled
    exp_alerts:
    - exp_labels:
        cluster: c
        severity: page
      exp_annotations:
        summary: 'c: healing has transferred no data for 15 minutes'
        description: Some partitions still lack a copy.
        runbook: Run `quorate cluster progress`. See src/docs/operate/runbook.md#stalled-rebalance.
- name: healing pages 15 minutes after its last transfer
  interval: 1m
  input_series:
  - series: quorate_findings{cluster="c", node="n1", kind="healing", severity="info"}
    values: 1x40
  - series: quorate_transfer_received_bytes_total{cluster="c", node="n1"}
    values: 0+1000x20 20000x20
  promql_expr_test:
  - expr: count by (alertname) (last_over_time(ALERTS{severity="page", alertstate="firing"}[2h]))
    eval_time: 33m
    exp_samples: []
  - expr: count by (alertname) (last_over_time(ALERTS{severity="page", alertstate="firing"}[2h]))
    eval_time: 35m
    exp_samples:
    - labels: '{alertname="QuorateHealingStalled"}'
      value: 1
- name: a cluster without findings pages, although another has some
  interval: 1m
  input_series:
  - series: up{cluster="c", node="n1", job="quorate"}
    values: 1x4 0x10
  - series: up{cluster="c", node="n2", job="quorate"}
    values: '0x15'
  - series: quorate_findings{cluster="c", node="n1", kind="failure_tolerance", severity="info"}
    values: 1x4 stale
  - series: quorate_findings{cluster="c", node="spare", kind="node_waiting", severity="warning"}
    values: 1x15
  - series: up{cluster="d", node="n1", job="quorate"}
    values: 1x15
  - series: quorate_findings{cluster="d", node="n1", kind="failure_tolerance", severity="info"}
    values: 1x15
  alert_rule_test:
  - eval_time: 5m
    alertname: QuorateFindingsMissing
    exp_alerts: []
  - eval_time: 6m
    alertname: QuorateFindingsMissing
    exp_alerts:
    - exp_labels:
        cluster: c
        severity: page
      exp_annotations:
        summary: 'c: no node reports findings'
        description: All nodes may be down. Otherwise, the failure of one would raise no page.
        runbook: Run `quorate status`, and check the targets of Prometheus. See src/docs/operate/runbook.md#node-down.
- name: short feed logs fire only if they are trimmed early and watched
  interval: 1m
  input_series:
  - series: quorate_feed_log_age_seconds{cluster="c", node="n1"}
    values: '3600x50'
  - series: quorate_feed_retention_seconds{cluster="c", node="n1"}
    values: '86400x50'
  - series: quorate_feed_rows_trimmed_early_total{cluster="c", node="n1"}
    values: '0+100x50'
  - series: quorate_feed_log_age_seconds{cluster="c", node="n2"}
    values: '43200x50'
  - series: quorate_feed_retention_seconds{cluster="c", node="n2"}
    values: '86400x50'
  - series: quorate_feed_rows_trimmed_early_total{cluster="c", node="n2"}
    values: '0+100x50'
  - series: quorate_feed_log_age_seconds{cluster="c", node="n3"}
    values: '3600x50'
  - series: quorate_feed_retention_seconds{cluster="c", node="n3"}
    values: '86400x50'
  - series: quorate_feed_rows_trimmed_early_total{cluster="c", node="n3"}
    values: '0x50'
  - series: quorate_feed_log_age_seconds{cluster="unwatched", node="n1"}
    values: '3600x50'
  - series: quorate_feed_retention_seconds{cluster="unwatched", node="n1"}
    values: '86400x50'
  - series: quorate_feed_rows_trimmed_early_total{cluster="unwatched", node="n1"}
    values: '0+100x50'
  - series: quorate_feed_polls_total{cluster="c", node="n2"}
    values: '0+6x50'
  - series: quorate_feed_polls_total{cluster="unwatched", node="n1"}
    values: '0x50'
  alert_rule_test:
  - eval_time: 45m
    alertname: QuorateFeedLogsShort
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        severity: ticket
      exp_annotations:
        summary: 'c: the feed logs of n1 reach back only 1h 0m 0s'
        description: They are trimmed long before feed.retention. A watch that pauses for longer can fail with
          cursor_expired.
        runbook: Run `quorate status`, then raise feed.bytes_max or free disk space. See src/docs/operate/runbook.md#change-feed.
- name: rejected polls fire only if they continue
  interval: 1m
  input_series:
  - series: quorate_feed_polls_rejected_total{cluster="c", node="n1"}
    values: '0+60x30'
  - series: quorate_feed_polls_rejected_total{cluster="c", node="n2"}
    values: '0 60x29'
  alert_rule_test:
  - eval_time: 20m
    alertname: QuorateFeedPollsRejected
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        severity: ticket
      exp_annotations:
        summary: 'c: n1 has too many watches'
        description: Some watches are delayed. No change is lost, and other requests are not affected.
        runbook: On n1, run `journalctl -u quorate -g 'feed logs'` to find the client. See src/docs/operate/runbook.md#change-feed.
