# Cases of the alerts, for `promtool test rules grafana/tests/alerts.yml`: what each fires on, and what it does not.
rule_files:
- ../rules.yml
- ../alerts.yml
evaluation_interval: 1m
tests:
- name: 'two of a hundred writes fail: the budget burns fast'
  interval: 1m
  input_series:
  - series: quorate_request_seconds_bucket{le="0.1", operation="put", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+980x70
  - series: quorate_answers_total{outcome="ok", operation="put", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+980x70
  - series: quorate_answers_total{outcome="quorum_not_met", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+20x70
  - series: quorate_answers_total{outcome="bad_input", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+500x70
  alert_rule_test:
  - eval_time: 1m
    alertname: QuorateQuorumLatencyBurnsFast
    exp_alerts: []
  - eval_time: 65m
    alertname: QuorateQuorumLatencyBurnsFast
    exp_alerts:
    - exp_labels:
        cluster: c
        operation: put
        severity: page
      exp_annotations:
        summary: 'c: 2% of put requests fail or take over 100 ms'
        description: At this rate the error budget of a month is gone in two days. The dashboard Quorum and conflicts
          shows whether the quorum or the node itself takes the time.
        runbook: 'Type `quorate status`: a node that is unreachable or far behind is the first suspect; then `journalctl
          -u quorate -p warning --since -1h` on it.'
- name: 'two of a hundred writes are slow: the same'
  interval: 1m
  input_series:
  - series: quorate_request_seconds_bucket{le="0.1", operation="put", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+980x70
  - series: quorate_answers_total{outcome="ok", operation="put", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+1000x70
  - series: quorate_answers_total{outcome="quorum_not_met", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+0x70
  - series: quorate_answers_total{outcome="bad_input", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+500x70
  alert_rule_test:
  - eval_time: 65m
    alertname: QuorateQuorumLatencyBurnsFast
    exp_alerts:
    - exp_labels:
        cluster: c
        operation: put
        severity: page
      exp_annotations:
        summary: 'c: 2% of put requests fail or take over 100 ms'
        description: At this rate the error budget of a month is gone in two days. The dashboard Quorum and conflicts
          shows whether the quorum or the node itself takes the time.
        runbook: 'Type `quorate status`: a node that is unreachable or far behind is the first suspect; then `journalctl
          -u quorate -p warning --since -1h` on it.'
- name: 'one of a hundred writes fails: not fast'
  interval: 1m
  input_series:
  - series: quorate_request_seconds_bucket{le="0.1", operation="put", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+990x70
  - series: quorate_answers_total{outcome="ok", operation="put", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+990x70
  - series: quorate_answers_total{outcome="quorum_not_met", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+10x70
  - series: quorate_answers_total{outcome="bad_input", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+500x70
  alert_rule_test:
  - eval_time: 65m
    alertname: QuorateQuorumLatencyBurnsFast
    exp_alerts: []
- name: clients' own mistakes burn nothing
  interval: 1m
  input_series:
  - series: quorate_request_seconds_bucket{le="0.1", operation="put", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+1000x70
  - series: quorate_answers_total{outcome="ok", operation="put", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+1000x70
  - series: quorate_answers_total{outcome="quorum_not_met", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+0x70
  - series: quorate_answers_total{outcome="bad_input", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+500x70
  alert_rule_test:
  - eval_time: 65m
    alertname: QuorateQuorumLatencyBurnsFast
    exp_alerts: []
- name: no requests, no alert
  interval: 1m
  input_series:
  - series: quorate_answers_total{outcome="ok", operation="put", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 5x70
  alert_rule_test:
  - eval_time: 65m
    alertname: QuorateQuorumLatencyBurnsFast
    exp_alerts: []
- name: 'one of a hundred writes fails for hours: slowly'
  interval: 1m
  input_series:
  - series: quorate_request_seconds_bucket{le="0.1", operation="put", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+990x420
  - series: quorate_answers_total{outcome="ok", operation="put", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+990x420
  - series: quorate_answers_total{outcome="quorum_not_met", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+10x420
  - series: quorate_answers_total{outcome="bad_input", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+500x420
  alert_rule_test:
  - eval_time: 400m
    alertname: QuorateQuorumLatencyBurnsSlowly
    exp_alerts:
    - exp_labels:
        cluster: c
        operation: put
        severity: ticket
      exp_annotations:
        summary: 'c: 1% of put requests fail or take over 100 ms, for hours'
        description: At this rate the error budget of a month is gone in five days.
        runbook: 'Type `quorate status`, then compare Fsync, Turn time and Round trip of replicas on the dashboards:
          the one that rose with it is the cause.'
- name: 'one of a thousand writes fails for hours: within the objective'
  interval: 1m
  input_series:
  - series: quorate_request_seconds_bucket{le="0.1", operation="put", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+999x420
  - series: quorate_answers_total{outcome="ok", operation="put", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+999x420
  - series: quorate_answers_total{outcome="quorum_not_met", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+1x420
  - series: quorate_answers_total{outcome="bad_input", operation="put", cluster="c", node="n1", instance="a:1",
      job="quorate"}
    values: 0+500x420
  alert_rule_test:
  - eval_time: 400m
    alertname: QuorateQuorumLatencyBurnsSlowly
    exp_alerts: []
- name: items reach the warning and reads find siblings
  interval: 1m
  input_series:
  - series: quorate_versions_warned_total{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+2x90
  - series: quorate_read_versions_bucket{le="1", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+90x90
  - series: quorate_read_versions_count{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+100x90
  alert_rule_test:
  - eval_time: 10m
    alertname: QuorateSiblingsGrow
    exp_alerts: []
  - eval_time: 80m
    alertname: QuorateSiblingsGrow
    exp_alerts:
    - exp_labels:
        cluster: c
        severity: ticket
      exp_annotations:
        summary: 'c: items keep reaching 16 concurrent versions'
        description: Some client writes without the context of a read. At 64 versions of an item its writes are
          refused.
        runbook: 'Find the items: `quorate export | jq -c ''select(.context) | [.table, .key, .sort]'' | uniq -c |
          sort -rn | head`. Type `quorate get KEY --table TABLE` for one of them: exit code 3 and the siblings; write
          their merge with `quorate put KEY - --table TABLE --context TOKEN`, and mend the client.'
- name: one item reached the warning, reads find single versions
  interval: 1m
  input_series:
  - series: quorate_versions_warned_total{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+2x90
  - series: quorate_read_versions_bucket{le="1", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+100x90
  - series: quorate_read_versions_count{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+100x90
  alert_rule_test:
  - eval_time: 80m
    alertname: QuorateSiblingsGrow
    exp_alerts: []
- name: a node cannot be scraped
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
        severity: page
      exp_annotations:
        summary: 'c: n1 does not answer Prometheus'
        description: The process has ended, its machine is gone, or nobody can reach it. Others stand in for it
          while a quorum is left.
        runbook: On its machine type `systemctl status quorate` and `journalctl -u quorate -n 100`; it says why
          it ended. Then `systemctl start quorate`.
- name: another program that cannot be scraped is not ours
  interval: 1m
  input_series:
  - series: up{job="other"}
    values: '0x10'
  alert_rule_test:
  - eval_time: 10m
    alertname: QuorateNodeDown
    exp_alerts: []
- name: a member is unreachable
  interval: 1m
  input_series:
  - series: quorate_members{state="unreachable", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0x5 2x10
  - series: quorate_members{state="alive", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 5x5 3x10
  alert_rule_test:
  - eval_time: 6m
    alertname: QuorateNodeUnreachable
    exp_alerts: []
  - eval_time: 10m
    alertname: QuorateNodeUnreachable
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        severity: page
      exp_annotations:
        summary: 'c: n1 takes 2 members for unreachable'
        description: If only some nodes say so the network is cut between them; if all do the member is down.
        runbook: 'Type `quorate status` against nodes on both sides: the lines below the table say whom each does not
          reach, and why. Then `ping` it, and look whether UDP to its ports is let through: `ss -ulnp | grep quorate` there.'
- name: a suspicion is no alert
  interval: 1m
  input_series:
  - series: quorate_members{state="suspect", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 1x20
  - series: quorate_members{state="unreachable", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: '0x20'
  alert_rule_test:
  - eval_time: 15m
    alertname: QuorateNodeUnreachable
    exp_alerts: []
- name: a node is unverified for long
  interval: 1m
  input_series:
  - series: quorate_unverified{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 1x30
  alert_rule_test:
  - eval_time: 10m
    alertname: QuorateNodeUnverified
    exp_alerts: []
  - eval_time: 20m
    alertname: QuorateNodeUnverified
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: ticket
      exp_annotations:
        summary: 'c: answers of n1 do not count toward R'
        description: It may lack acknowledged writes, after a lost disk or a power loss without durability sync.
          Exchanges with all other owners bring them back, and then it counts again.
        runbook: 'Type `quorate status`: all members must be connected for it to be compared with them. IN SYNC says
          how many of its partitions were never compared; that number has to fall.'
- name: members that differ for long
  interval: 1m
  input_series:
  - series: quorate_members_differing{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0x5 2x30
  alert_rule_test:
  - eval_time: 10m
    alertname: QuorateMembersDiffering
    exp_alerts: []
  - eval_time: 25m
    alertname: QuorateMembersDiffering
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: ticket
      exp_annotations:
        summary: 'c: 2 members have another roster or layout than n1'
        description: Members tell each other of changes within seconds. Here one does not hear of them, or refuses them,
          so it may ask and answer for the wrong owners.
        runbook: 'Type `quorate status`: it names who disagrees with whom, and in what. A member that is unreachable
          comes round when it is back; otherwise `journalctl -u quorate -p warning --since -1h` on n1 and on the member
          says what it cannot follow: its program may be older.'
- name: members that come round within minutes
  interval: 1m
  input_series:
  - series: quorate_members_differing{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0x5 2x10 0x20
  alert_rule_test:
  - eval_time: 16m
    alertname: QuorateMembersDiffering
    exp_alerts: []
  - eval_time: 25m
    alertname: QuorateMembersDiffering
    exp_alerts: []
- name: a restart loop
  interval: 1m
  input_series:
  - series: process_start_time_seconds{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 100 200 300 400 500 600x10
  alert_rule_test:
  - eval_time: 8m
    alertname: QuorateRestarts
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: page
      exp_annotations:
        summary: 'c: n1 was started 5 times in half an hour'
        description: It ends by itself soon after its start.
        runbook: 'On its machine type `journalctl -u quorate -p err -n 50`: the last line before each start says
          why it ended.'
- name: an upgrade is one restart
  interval: 1m
  input_series:
  - series: process_start_time_seconds{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 100x5 400x10
  alert_rule_test:
  - eval_time: 8m
    alertname: QuorateRestarts
    exp_alerts: []
- name: a certificate ends in 29 days
  interval: 1m
  input_series:
  - series: quorate_certificate_not_after_seconds{certificate="node", cluster="c", node="n1", instance="a:1", job="quorate"}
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
        summary: 'c: the certificate node of n1 ends in 29d 0h 0m 0s'
        description: 'When it has ended no other node and no client talks to n1. certificate=ca is the authority:
          replace it first, as certs/README.md says.'
        runbook: Where the authority's key is, type `quorate cert renew n1` and copy the pair to the node, the key
          first; it takes it within seconds and without a restart (`journalctl -u quorate -g renewed -n 1` there).
- name: a certificate that ends in 31 days is fine
  interval: 1m
  input_series:
  - series: quorate_certificate_not_after_seconds{certificate="node", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 2683800x100
  alert_rule_test:
  - eval_time: 90m
    alertname: QuorateCertificateExpiresIn30Days
    exp_alerts: []
- name: in six days it is not the ticket any more
  interval: 1m
  input_series:
  - series: quorate_certificate_not_after_seconds{certificate="node", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 518400x100
  alert_rule_test:
  - eval_time: 90m
    alertname: QuorateCertificateExpiresIn30Days
    exp_alerts: []
- name: but a page
  interval: 1m
  input_series:
  - series: quorate_certificate_not_after_seconds{certificate="node", cluster="c", node="n1", instance="a:1", job="quorate"}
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
        summary: 'c: the certificate node of n1 ends in 6d 0h 0m 0s'
        description: 'When it has ended no other node and no client talks to n1. certificate=ca is the authority:
          replace it first, as certs/README.md says.'
        runbook: Where the authority's key is, type `quorate cert renew n1` and copy the pair to the node, the key
          first; it takes it within seconds and without a restart (`journalctl -u quorate -g renewed -n 1` there).
- name: in half a day
  interval: 1m
  input_series:
  - series: quorate_certificate_not_after_seconds{certificate="node", cluster="c", node="n1", instance="a:1", job="quorate"}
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
        summary: 'c: the certificate node of n1 ends in 12h 0m 0s'
        description: 'When it has ended no other node and no client talks to n1. certificate=ca is the authority:
          replace it first, as certs/README.md says.'
        runbook: Where the authority's key is, type `quorate cert renew n1` and copy the pair to the node, the key
          first; it takes it within seconds and without a restart (`journalctl -u quorate -g renewed -n 1` there).
- name: in half a day only the last of them
  interval: 1m
  input_series:
  - series: quorate_certificate_not_after_seconds{certificate="node", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 45000x100
  alert_rule_test:
  - eval_time: 30m
    alertname: QuorateCertificateExpiresIn7Days
    exp_alerts: []
- name: certificate files that cannot be used
  interval: 1m
  input_series:
  - series: quorate_certificate_reload_failing{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0x5 1x20
  alert_rule_test:
  - eval_time: 8m
    alertname: QuorateCertificateReloadFailing
    exp_alerts: []
  - eval_time: 15m
    alertname: QuorateCertificateReloadFailing
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: ticket
      exp_annotations:
        summary: 'c: the certificate files of n1 cannot be used'
        description: The node goes on with the certificate that it has, until that ends. It would not come up again
          after a restart.
        runbook: 'On n1 type `journalctl -u quorate -g ''cannot be used'' -n 1` for why, and `quorate cert show` with
          the files for whose they are: certificate, key and authority have to fit together, and the identity stays
          the same. Copy the right ones there; do not restart it before.'
- name: files of which one was copied before the other
  interval: 1m
  input_series:
  - series: quorate_certificate_reload_failing{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0x5 1x2 0x20
  alert_rule_test:
  - eval_time: 7m
    alertname: QuorateCertificateReloadFailing
    exp_alerts: []
  - eval_time: 15m
    alertname: QuorateCertificateReloadFailing
    exp_alerts: []
- name: hints that wait for more than an hour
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
        summary: 'c: n1 keeps hints for 1h 10m 0s'
        description: Writes wait to get home to an owner that does not answer, or does not take them.
        runbook: 'Type `quorate status`: bring the node back that is unreachable. If none is, `journalctl -u quorate
          --since -1h` on n1 says why its hints are not taken.'
- name: no room for hints
  interval: 1m
  input_series:
  - series: quorate_hints_refused_total{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0x5 3x10
  alert_rule_test:
  - eval_time: 4m
    alertname: QuorateHintsRefused
    exp_alerts: []
  - eval_time: 8m
    alertname: QuorateHintsRefused
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: page
      exp_annotations:
        summary: 'c: n1 has no room for more hints'
        description: Writes for the absent owner have fewer copies from here on, until an exchange brings them.
        runbook: Type `df -h /var/lib/quorate` on n1; with space left raise hint_bytes_max under [storage] and type
          `systemctl restart quorate`. Then bring the absent node back (`quorate status`).
- name: no comparison for more than six hours
  interval: 1m
  input_series:
  - series: quorate_in_sync_age_seconds{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 21000+60x60
  alert_rule_test:
  - eval_time: 15m
    alertname: QuorateNotInSync
    exp_alerts: []
  - eval_time: 40m
    alertname: QuorateNotInSync
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: ticket
      exp_annotations:
        summary: 'c: n1 was not compared with all other owners for long'
        description: Until then nobody knows that its copies equal theirs, and what a lost disk takes may not be
          elsewhere.
        runbook: Type `quorate status` for who is unreachable; then `curl -s http://127.0.0.1:7480/metrics | grep
          partition_in_sync` on n1 for which partitions, and `journalctl -u quorate -p warning --since -6h` for
          why.
- name: never compared since the start
  interval: 1m
  input_series:
  - series: quorate_partitions_never_in_sync{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 5x100
  alert_rule_test:
  - eval_time: 50m
    alertname: QuorateNeverInSync
    exp_alerts: []
  - eval_time: 70m
    alertname: QuorateNeverInSync
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: ticket
      exp_annotations:
        summary: 'c: n1 was not compared with all other owners for long'
        description: Until then nobody knows that its copies equal theirs, and what a lost disk takes may not be
          elsewhere.
        runbook: Type `quorate status` for who is unreachable; then `curl -s http://127.0.0.1:7480/metrics | grep
          partition_in_sync` on n1 for which partitions, and `journalctl -u quorate -p warning --since -6h` for
          why.
- name: a damaged column family
  interval: 1m
  input_series:
  - series: quorate_damaged_families{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0x5 1x10
  - series: quorate_rot_found_total{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: '0x15'
  alert_rule_test:
  - eval_time: 5m
    alertname: QuorateDamage
    exp_alerts: []
  - eval_time: 8m
    alertname: QuorateDamage
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: page
      exp_annotations:
        summary: 'c: data on the disk of n1 is damaged'
        description: Damaged copies are kept aside and restored from the other owners; the disk that did it is still
          there.
        runbook: On n1 type `journalctl -u quorate -p err` for which files, and `smartctl -a /dev/DISK` or `dmesg
          | grep -i error` for the disk. A restart (`systemctl restart quorate`) rebuilds damaged column families.
- name: rot that was found
  interval: 1m
  input_series:
  - series: quorate_damaged_families{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: '0x15'
  - series: quorate_rot_found_total{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0x5 1x10
  alert_rule_test:
  - eval_time: 5m
    alertname: QuorateDamage
    exp_alerts: []
  - eval_time: 8m
    alertname: QuorateDamage
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: page
      exp_annotations:
        summary: 'c: data on the disk of n1 is damaged'
        description: Damaged copies are kept aside and restored from the other owners; the disk that did it is still
          there.
        runbook: On n1 type `journalctl -u quorate -p err` for which files, and `smartctl -a /dev/DISK` or `dmesg
          | grep -i error` for the disk. A restart (`systemctl restart quorate`) rebuilds damaged column families.
- name: a hint that rotted
  interval: 1m
  input_series:
  - series: quorate_hints_astray_total{why="damaged", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0x5 1x10
  alert_rule_test:
  - eval_time: 5m
    alertname: QuorateDamage
    exp_alerts: []
  - eval_time: 8m
    alertname: QuorateDamage
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: page
      exp_annotations:
        summary: 'c: data on the disk of n1 is damaged'
        description: Damaged copies are kept aside and restored from the other owners; the disk that did it is still
          there.
        runbook: On n1 type `journalctl -u quorate -p err` for which files, and `smartctl -a /dev/DISK` or `dmesg
          | grep -i error` for the disk. A restart (`systemctl restart quorate`) rebuilds damaged column families.
- name: a clock that is two minutes behind
  interval: 1m
  input_series:
  - series: quorate_clock_error_seconds{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0x5 -120x20
  - series: quorate_clock_error_seconds{cluster="c", node="n2", instance="b:1", job="quorate"}
    values: 0x25
  alert_rule_test:
  - eval_time: 8m
    alertname: QuorateClockWrong
    exp_alerts: []
  - eval_time: 15m
    alertname: QuorateClockWrong
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: ticket
      exp_annotations:
        summary: 'c: the clock of n1 is 2m 0s off'
        description: Expiry and last-writer-wins tables depend on the clock. Beyond five minutes, the node forwards such
          requests to other owners and is not ready.
        runbook: 'On n1 type `timedatectl` and `chronyc tracking`: start the time service, or mend what it follows. No
          restart is needed.'
- name: a disk that will be full tomorrow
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
      exp_annotations:
        summary: 'c: the disk of n1 is filling up'
        description: A node without space takes no values and no hints. A full log ends it.
        runbook: 'On n1 type `df -h /var/lib/quorate` and `du -xh --max-depth=2 /var/lib/quorate`: quarantine/ may
          be removed, rocksdb/ may not. Otherwise make the file system larger.'
- name: a disk that fills slowly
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
- name: a disk that is nearly full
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
      exp_annotations:
        summary: 'c: the disk of n1 is filling up'
        description: A node without space takes no values and no hints. A full log ends it.
        runbook: 'On n1 type `df -h /var/lib/quorate` and `du -xh --max-depth=2 /var/lib/quorate`: quarantine/ may
          be removed, rocksdb/ may not. Otherwise make the file system larger.'
- name: RocksDB stopped writes once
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
        summary: 'c: RocksDB stops the writes of n1'
        description: 'Flushes or compactions are behind: the disk is too slow for what is written, or something
          else uses it.'
        runbook: On n1 type `iostat -xz 5 3` for who is busy, and `tail -50 /var/lib/quorate/rocksdb/LOG` for what
          RocksDB waits for.
- name: delays are no alert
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
- name: fsyncs that take long
  interval: 1m
  input_series:
  - series: quorate_fsync_seconds_bucket{le="0.25", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+90x40
  - series: quorate_fsync_seconds_bucket{le="0.5", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+100x40
  - series: quorate_fsync_seconds_bucket{le="+Inf", cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0+100x40
  alert_rule_test:
  - eval_time: 10m
    alertname: QuorateFsyncSlow
    exp_alerts: []
  - eval_time: 30m
    alertname: QuorateFsyncSlow
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        severity: ticket
      exp_annotations:
        summary: 'c: fsyncs of n1 take 475ms (p99)'
        description: With durability sync every write waits for one.
        runbook: 'On n1 type `iostat -xz 5 3`: a disk at 100 % has a neighbour or is too slow; one that is idle
          and slow is failing, `smartctl -a /dev/DISK`.'
- name: a move that waits for a member
  interval: 1m
  input_series:
  - series: quorate_moves_waiting{cluster="c", node="n1", peer="n3", instance="a:1", job="quorate"}
    values: 2x40
  - series: quorate_filled_bytes_total{cluster="c", node="n4", instance="d:1", job="quorate"}
    values: 0+1000x5 5000x40
  alert_rule_test:
  - eval_time: 18m
    alertname: QuorateMoveWaits
    exp_alerts: []
  - eval_time: 38m
    alertname: QuorateMoveWaits
    exp_alerts:
    - exp_labels:
        cluster: c
        peer: n3
        severity: ticket
      exp_annotations:
        summary: 'c: 2 partitions wait for n3 to move'
        description: The layout was changed, and nothing moves towards it any more. Every partition has all its copies
          meanwhile.
        runbook: 'Type `quorate cluster progress`: it says who is waited for, and why. Bring n3 back; if it is lost for
          good, `quorate cluster change --remove n3 --dead`.'
- name: buckets that cannot be swept
  interval: 1m
  input_series:
  - series: quorate_object_sweeps_failed_total{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 0x60 0+1x150
  alert_rule_test:
  - eval_time: 110m
    alertname: QuorateSweepsFailing
    exp_alerts: []
  - eval_time: 170m
    alertname: QuorateSweepsFailing
    exp_alerts:
    - exp_labels:
        cluster: c
        node: n1
        instance: a:1
        job: quorate
        severity: ticket
      exp_annotations:
        summary: 'c: n1 cannot clean up behind objects'
        description: What was deleted or replaced keeps its space on the disks. Nothing is lost.
        runbook: 'Type `quorate status`: chunks go only while a majority of their owners answers. If all do, set `level
          = "debug"` under [log] on n1, type `systemctl reload quorate`, and `journalctl -u quorate -g swept` says why.'
- name: a stalled purge horizon
  interval: 1m
  input_series:
  - series: quorate_purge_horizon_age_seconds{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 3600+60x200
  - series: quorate_purge_after_seconds{cluster="c", node="n1", instance="a:1", job="quorate"}
    values: 3600x200
  alert_rule_test:
  - eval_time: 140m
    alertname: QuoratePurgeStalled
    exp_alerts: []
  - eval_time: 160m
    alertname: QuoratePurgeStalled
    exp_alerts:
    - exp_labels:
        cluster: c
        severity: ticket
      exp_annotations:
        summary: 'c: tombstones are not being purged'
        description: The purge horizon is more than three times as old as purge_after. Nothing is lost, but deleted items use disk space and slow down range reads.
        runbook: Run `quorate status`, which names what holds the horizon back. Bring an absent member back, or remove it with `quorate cluster change --remove NAME --dead`.
- name: an item with several corrupt copies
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
        summary: 'c: n1 repaired an item that was corrupt on several nodes'
        description: The item was restored from its readable copies, which may lack an acknowledged write.
        runbook: Check the disks of all nodes with `smartctl -a /dev/DISK`, and compare important data with a recent `quorate export`.
