# Alerts. severity page: wake somebody. severity ticket: during the day.
# Each has a runbook: what to type, and what to look at. `quorate status` needs a client profile (./.quorate/client.toml
# or --profile); everything else is for the machine of the node that the alert names.
groups:
  - name: quorate-requests
    rules:
      - alert: QuorateQuorumLatencyBurnsFast
        expr: >-
          quorate:bad_requests:ratio_rate5m > 14.4 * 0.001
          and quorate:bad_requests:ratio_rate1h > 14.4 * 0.001
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $value | humanizePercentage }} of {{ $labels.operation }} requests fail or take over 100 ms"
          description: "At this rate the error budget of a month is gone in two days. The dashboard Quorum and conflicts shows whether the quorum or the node itself takes the time."
          runbook: "Type `quorate status`: a node that is unreachable or far behind is the first suspect; then `journalctl -u quorate -p warning --since -1h` on it."
      - alert: QuorateQuorumLatencyBurnsSlowly
        expr: >-
          quorate:bad_requests:ratio_rate30m > 6 * 0.001
          and quorate:bad_requests:ratio_rate6h > 6 * 0.001
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $value | humanizePercentage }} of {{ $labels.operation }} requests fail or take over 100 ms, for hours"
          description: "At this rate the error budget of a month is gone in five days."
          runbook: "Type `quorate status`, then compare Fsync, Turn time and Round trip of replicas on the dashboards: the one that rose with it is the cause."
      - alert: QuorateSiblingsGrow
        expr: >-
          sum by (cluster) (increase(quorate_versions_warned_total[30m])) > 0
          and on (cluster) quorate:reads_with_siblings:ratio_rate30m > 0.05
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: items keep reaching 16 concurrent versions"
          description: "Some client writes without the context of a read. At 64 versions of an item its writes are refused."
          runbook: "Find the items: `quorate export | jq -c 'select(.context) | [.table, .key, .sort]' | uniq -c | sort -rn | head`. Type `quorate get KEY --table TABLE` for one of them: exit code 3 and the siblings; write their merge with `quorate put KEY - --table TABLE --context TOKEN`, and mend the client."

  - name: quorate-nodes
    rules:
      - alert: QuorateNodeDown
        expr: up{job="quorate"} == 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.node }} does not answer Prometheus"
          description: "The process has ended, its machine is gone, or nobody can reach it. Others stand in for it while a quorum is left."
          runbook: "On its machine type `systemctl status quorate` and `journalctl -u quorate -n 100`; it says why it ended. Then `systemctl start quorate`."
      - alert: QuorateNodeUnreachable
        expr: max by (cluster, node) (quorate_members{state="unreachable"}) > 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.node }} takes {{ $value }} members for unreachable"
          description: "If only some nodes say so the network is cut between them; if all do the member is down."
          runbook: "Type `quorate status` against nodes on both sides: the lines below the table say whom each does not reach, and why. Then `ping` it, and look whether UDP to its ports is let through: `ss -ulnp | grep quorate` there."
      - alert: QuorateNodeUnverified
        expr: quorate_unverified == 1
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: answers of {{ $labels.node }} do not count toward R"
          description: "It may lack acknowledged writes, after a lost disk or a power loss without durability sync. Exchanges with all other owners bring them back, and then it counts again."
          runbook: "Type `quorate status`: all members must be connected for it to be compared with them. IN SYNC says how many of its partitions were never compared; that number has to fall."
      - alert: QuorateMembersDiffering
        expr: quorate_members_differing > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $value }} members have another roster or layout than {{ $labels.node }}"
          description: "Members tell each other of changes within seconds. Here one does not hear of them, or refuses them, so it may ask and answer for the wrong owners."
          runbook: "Type `quorate status`: it names who disagrees with whom, and in what. A member that is unreachable comes round when it is back; otherwise `journalctl -u quorate -p warning --since -1h` on {{ $labels.node }} and on the member says what it cannot follow: its program may be older."
      - alert: QuorateMoveWaits
        expr: >-
          max by (cluster, peer) (quorate_moves_waiting) > 0
          unless on (cluster) sum by (cluster) (increase(quorate_filled_bytes_total[15m])) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $value }} partitions wait for {{ $labels.peer }} to move"
          description: "The layout was changed, and nothing moves towards it any more. Every partition has all its copies meanwhile."
          runbook: "Type `quorate cluster progress`: it says who is waited for, and why. Bring {{ $labels.peer }} back; if it is lost for good, `quorate cluster change --remove {{ $labels.peer }} --dead`."
      - alert: QuorateClockWrong
        expr: abs(quorate_clock_error_seconds) > 60
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: the clock of {{ $labels.node }} is {{ $value | humanizeDuration }} off"
          description: "Expiry and last-writer-wins tables depend on the clock. Beyond five minutes, the node forwards such requests to other owners and is not ready."
          runbook: "On {{ $labels.node }} type `timedatectl` and `chronyc tracking`: start the time service, or mend what it follows. No restart is needed."
      - alert: QuorateRestarts
        expr: changes(process_start_time_seconds{job="quorate"}[30m]) > 3
        for: 0m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.node }} was started {{ $value }} times in half an hour"
          description: "It ends by itself soon after its start."
          runbook: "On its machine type `journalctl -u quorate -p err -n 50`: the last line before each start says why it ended."
      - alert: QuorateCertificateExpiresIn30Days
        expr: >-
          quorate_certificate_not_after_seconds - time() < 30 * 86400
          and quorate_certificate_not_after_seconds - time() >= 7 * 86400
        for: 1h
        labels: { severity: ticket }
        annotations: &certificate
          summary: "{{ $labels.cluster }}: the certificate {{ $labels.certificate }} of {{ $labels.node }} ends in {{ $value | humanizeDuration }}"
          description: "When it has ended no other node and no client talks to {{ $labels.node }}. certificate=ca is the authority: replace it first, as certs/README.md says."
          runbook: "Where the authority's key is, type `quorate cert renew {{ $labels.node }}` and copy the pair to the node, the key first; it takes it within seconds and without a restart (`journalctl -u quorate -g renewed -n 1` there)."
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
      - alert: QuorateCertificateReloadFailing
        expr: quorate_certificate_reload_failing == 1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: the certificate files of {{ $labels.node }} cannot be used"
          description: "The node goes on with the certificate that it has, until that ends. It would not come up again after a restart."
          runbook: "On {{ $labels.node }} type `journalctl -u quorate -g 'cannot be used' -n 1` for why, and `quorate cert show` with the files for whose they are: certificate, key and authority have to fit together, and the identity stays the same. Copy the right ones there; do not restart it before."

  - name: quorate-copies
    rules:
      - alert: QuorateHintsOld
        expr: quorate_hints_oldest_seconds > 3600
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.node }} keeps hints for {{ $value | humanizeDuration }}"
          description: "Writes wait to get home to an owner that does not answer, or does not take them."
          runbook: "Type `quorate status`: bring the node back that is unreachable. If none is, `journalctl -u quorate --since -1h` on {{ $labels.node }} says why its hints are not taken."
      - alert: QuorateHintsRefused
        expr: increase(quorate_hints_refused_total[15m]) > 0
        for: 0m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.node }} has no room for more hints"
          description: "Writes for the absent owner have fewer copies from here on, until an exchange brings them."
          runbook: "Type `df -h /var/lib/quorate` on {{ $labels.node }}; with space left raise hint_bytes_max under [storage] and type `systemctl restart quorate`. Then bring the absent node back (`quorate status`)."
      - alert: QuorateNotInSync
        expr: quorate_in_sync_age_seconds > 6 * 3600
        for: 10m
        labels: { severity: ticket }
        annotations: &sync
          summary: "{{ $labels.cluster }}: {{ $labels.node }} was not compared with all other owners for long"
          description: "Until then nobody knows that its copies equal theirs, and what a lost disk takes may not be elsewhere."
          runbook: "Type `quorate status` for who is unreachable; then `curl -s http://127.0.0.1:7480/metrics | grep partition_in_sync` on {{ $labels.node }} for which partitions, and `journalctl -u quorate -p warning --since -6h` for why."
      - alert: QuorateNeverInSync
        expr: quorate_partitions_never_in_sync > 0
        for: 1h
        labels: { severity: ticket }
        annotations: *sync
      - alert: QuorateSweepsFailing
        expr: increase(quorate_object_sweeps_failed_total[1h]) > 20
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.node }} cannot clean up behind objects"
          description: "What was deleted or replaced keeps its space on the disks. Nothing is lost."
          runbook: "Type `quorate status`: chunks go only while a majority of their owners answers. If all do, set `level = \"debug\"` under [log] on {{ $labels.node }}, type `systemctl reload quorate`, and `journalctl -u quorate -g swept` says why."
      - alert: QuoratePurgeStalled
        expr: max by (cluster) (quorate_purge_horizon_age_seconds) > 3 * max by (cluster) (quorate_purge_after_seconds)
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: tombstones are not being purged"
          description: "The purge horizon is more than three times as old as purge_after. Nothing is lost, but deleted items use disk space and slow down range reads."
          runbook: "Run `quorate status`, which names what holds the horizon back. Bring an absent member back, or remove it with `quorate cluster change --remove NAME --dead`."
      - alert: QuorateLossyRepair
        expr: increase(quorate_lossy_repairs_total[1h]) > 0
        for: 0m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.node }} repaired an item that was corrupt on several nodes"
          description: "The item was restored from its readable copies, which may lack an acknowledged write."
          runbook: "Check the disks of all nodes with `smartctl -a /dev/DISK`, and compare important data with a recent `quorate export`."
      - alert: QuorateDamage
        expr: >-
          quorate_damaged_families > 0 or increase(quorate_rot_found_total[1h]) > 0
          or sum without (why) (increase(quorate_hints_astray_total{why="damaged"}[1h])) > 0
        for: 0m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.cluster }}: data on the disk of {{ $labels.node }} is damaged"
          description: "Damaged copies are kept aside and restored from the other owners; the disk that did it is still there."
          runbook: "On {{ $labels.node }} type `journalctl -u quorate -p err` for which files, and `smartctl -a /dev/DISK` or `dmesg | grep -i error` for the disk. A restart (`systemctl restart quorate`) rebuilds damaged column families."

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
          description: "A node without space takes no values and no hints. A full log ends it."
          runbook: "On {{ $labels.node }} type `df -h /var/lib/quorate` and `du -xh --max-depth=2 /var/lib/quorate`: quarantine/ may be removed, rocksdb/ may not. Otherwise make the file system larger."
      - alert: QuorateDiskNearlyFull
        expr: quorate_disk_free_bytes / quorate_disk_size_bytes < 0.1
        for: 5m
        labels: { severity: page }
        annotations: *disk
      - alert: QuorateWriteStalls
        expr: >-
          quorate_writes_stopped == 1
          or sum by (cluster, node, instance, job) (increase(quorate_write_stalls_total{kind="stop"}[10m])) > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.cluster }}: RocksDB stops the writes of {{ $labels.node }}"
          description: "Flushes or compactions are behind: the disk is too slow for what is written, or something else uses it."
          runbook: "On {{ $labels.node }} type `iostat -xz 5 3` for who is busy, and `tail -50 /var/lib/quorate/rocksdb/LOG` for what RocksDB waits for."
      - alert: QuorateFsyncSlow
        expr: histogram_quantile(0.99, sum by (cluster, node, le) (rate(quorate_fsync_seconds_bucket[10m]))) > 0.25
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.cluster }}: fsyncs of {{ $labels.node }} take {{ $value | humanizeDuration }} (p99)"
          description: "With durability sync every write waits for one."
          runbook: "On {{ $labels.node }} type `iostat -xz 5 3`: a disk at 100 % has a neighbour or is too slow; one that is idle and slow is failing, `smartctl -a /dev/DISK`."
