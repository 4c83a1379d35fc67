# Recording rules for dashboards, and alerts that say what to do.
groups:
  - name: stele-recorded
    rules:
      - record: stele:requests:rate1m
        expr: sum by (node_region, http_request_method) (rate(http_server_request_duration_seconds_count{http_route=~"/documents.*"}[1m]))
      - record: stele:errors:ratio1m
        # Where nothing has failed yet there is no series of failures: that is none, and not unknown.
        expr: |
          (
            sum by (node_region) (rate(http_server_request_duration_seconds_count{http_route=~"/documents.*",http_response_status_code=~"5..|429"}[1m]))
            or 0 * sum by (node_region) (rate(http_server_request_duration_seconds_count{http_route=~"/documents.*"}[1m]))
          )
          / sum by (node_region) (rate(http_server_request_duration_seconds_count{http_route=~"/documents.*"}[1m]))
      - record: stele:latency_seconds:p50_1m
        expr: histogram_quantile(0.5, sum by (node_region, le) (rate(http_server_request_duration_seconds_bucket{http_route=~"/documents.*"}[1m])))
      - record: stele:latency_seconds:p99_1m
        expr: histogram_quantile(0.99, sum by (node_region, le) (rate(http_server_request_duration_seconds_bucket{http_route=~"/documents.*"}[1m])))
      # The least that a node of a region knows of another one's lag is the region's.
      - record: stele:region_lag_seconds:min
        expr: min by (node_region, region) (stele_region_lag_seconds)

  - name: stele-nodes
    rules:
      - alert: SteleNodeDown
        # Nobody waits for the nodes of a region that was given up.
        expr: |
          up{job="stele"} == 0
          unless on (node_region) label_replace(max by (region) (stele_region_gone) == 1, "node_region", "$1", "region", "(.*)")
        for: 2s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} in region {{ $labels.node_region }} is down, or refuses Prometheus"
          do: "`stele status` says which. Down: `stele start {{ $labels.node }}`; its log's last line says why it ended. One that hangs: `stele restart {{ $labels.node }}`. If it runs, Prometheus needs a new token: `stele token new prometheus --allow metrics --days 400`."
      - alert: SteleNodeDoubted
        expr: sum by (node_region) (stele_members{state=~"suspect|dead"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "nodes of region {{ $labels.node_region }} doubt each other"
          do: "`stele doctor` says whom. If the doubted node answers, look at the network between the two."
      - alert: SteleNodesApart
        expr: stele_trouble{check="links"} == 1
        for: 2s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} does not reach a node that others do"
          do: "`stele doctor` says which, and on which port: look at the network and the firewalls between the two."
      - alert: SteleNotReady
        expr: stele_trouble{weight="unready",check!~"draining|membership"} == 1
        for: 2s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} is not ready ({{ $labels.check }})"
          do: "`stele doctor`; bring its peers up. Partitions that join or are rebuilt come back by themselves once their owners are."
      - alert: SteleLeftDrained
        expr: stele_trouble{check="draining"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has been out of service for 15 minutes, as an operator asked"
          do: "`stele drain --back {{ $labels.node }}` has it serve again, if it was forgotten."
      - alert: SteleNoQuorum
        expr: max by (node_region) (stele_partitions_without_quorum) > 0
        for: 2s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions of region {{ $labels.node_region }} have no quorum"
          do: "Bring the nodes that are down up: `stele status` names them. No data is lost."
      - alert: SteleUnderReplicated
        expr: max by (node_region) (stele_under_replicated_partitions) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} partitions of region {{ $labels.node_region }} are short of copies"
          do: "Bring the missing node up, or replace it: `stele replace NODE`."
      - alert: SteleLayoutStuck
        # A node that fills its disk for hours goes on all the time, and counts for nothing here.
        expr: max by (node_region) (stele_layout_still_seconds) > 300
        for: 2s
        labels: {severity: warning}
        annotations:
          summary: "a change of owners in region {{ $labels.node_region }} stands still for {{ $value | humanizeDuration }}"
          do: "`stele doctor` says who holds it up. Every member must be up; one whose disk is lost is replaced: `stele replace NODE`. Nothing is purged meanwhile."

  - name: stele-disks-and-clocks
    rules:
      - alert: SteleDiskLow
        expr: stele_trouble{check="disk"} == 1
        for: 2s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} is low on disk: it refuses creates"
          do: "Free space on its disk, or add some; it recovers without a restart. Deletes are still taken."
      - alert: SteleDiskSlow
        expr: stele_trouble{check="commits"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.node }} is slow: writes wait for it"
          do: "Look at the disk's health, and at what else uses it; `stele doctor` says how long a write takes."
      - alert: SteleClockSkewed
        expr: stele_trouble{check="clock"} == 1
        for: 2s
        labels: {severity: critical}
        annotations:
          summary: "the clock of {{ $labels.node }} is far from those of most of its peers"
          do: "Set it, and see that a time service runs: expiry and purge rely on it. `stele doctor` says how far it is."
      - alert: SteleClocksJumped
        expr: stele_trouble{check="jump"} == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "the clock of {{ $labels.node }} has jumped together with those of its peers"
          do: "If the new time is wrong, correct it within a day; if it is right, run `stele clocks --confirm`. `stele doctor` shows the size of the jump."
      - alert: SteleProviderAway
        expr: stele_trouble{check="provider"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} can't read the keys of the identity provider"
          do: "`stele doctor` says why. The last keys count meanwhile; a node without any answers 503 to the provider's users."
      - alert: SteleCertificateEnds
        # What clients see may come from a program that renews it a few weeks before its end.
        expr: |
          stele_certificate_expires_timestamp_seconds{certificate!="clients"} - time() < 30 * 86400
          or stele_certificate_expires_timestamp_seconds{certificate="clients"} - time() < 10 * 86400
        labels: {severity: warning}
        annotations:
          summary: "a certificate of {{ $labels.node }} ends in {{ $value | humanizeDuration }} ({{ $labels.certificate }})"
          do: "`stele renew {{ $labels.node }}`, without a restart. For clients: replace the files that [tls] names. `stele doctor` says more."
      - alert: SteleCorruption
        expr: increase(stele_scrub_corrupt_total[10m]) + increase(stele_corrupt_records_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} has met damaged records"
          do: "Look at the disk's health; keep the other owners up, they have sound copies. `stele replace {{ $labels.node }}` if it goes on."

  - name: stele-regions
    rules:
      - alert: SteleRegionCutOff
        expr: max by (node_region, region) (stele_region_connected_nodes) == 0
        labels: {severity: critical}
        annotations:
          summary: "region {{ $labels.node_region }} reaches no node of region {{ $labels.region }}"
          do: "Bring the region or the network to it back. Both serve meanwhile, and level by themselves; purges wait."
      - alert: SteleRegionLags
        expr: stele:region_lag_seconds:min > 60
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "region {{ $labels.node_region }} lacks what {{ $labels.region }} wrote in the last {{ $value | humanizeDuration }}"
          do: "`stele status` names the node that holds it up; bring it up, or replace it."
      - alert: SteleOutboxDropped
        expr: increase(stele_outbox_dropped_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "the log of writes for other regions on {{ $labels.node }} has overflowed"
          do: "Nothing is lost: whole partitions are compared in their place. Bring the other region back; raise regions.outbox_bytes_max if outages are long."

  - name: stele-documents
    rules:
      - alert: SteleErrors
        expr: stele:errors:ratio1m > 0.05
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests in region {{ $labels.node_region }} fail"
          do: "`stele doctor` says what is wrong; `stele top` which node it is."
      - alert: StelePurgeStuck
        expr: max by (reason) (stele_purge_vetoed_seconds) > 300
        labels: {severity: warning}
        annotations:
          summary: "purging of deleted documents waits since {{ $value | humanizeDuration }} ({{ $labels.reason }})"
          do: "`stele doctor` names the node that it waits for, and what helps. Deleted documents keep their space till then."
      - alert: SteleErasureOverdue
        expr: stele_erasure_overdue_seconds > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} may hold erased or expired content {{ $value | humanizeDuration }} past the erasure deadline"
          do: "Run `stele doctor`: a full disk, a wrong clock or replicas that are down delay erasure. If all is healthy, raise lifecycle.erasure_deadline_s."
      - alert: SteleRemovedAlive
        expr: stele_purge_contradicted_total > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} found removed documents alive elsewhere"
          do: "Keep the logs (`purge.contradicted` names them) and report this as a bug."
      - alert: SteleHintsDropped
        expr: increase(stele_hints_dropped_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has given up hints ({{ $labels.reason }})"
          do: "Nothing is lost: the partitions are compared in their place. Bring the node they were for up, then `stele repair`."
      - alert: SteleOrphans
        expr: stele_orphans_total > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has set aside {{ $value }} copies of documents that no owner knows"
          do: "Nothing serves them; a restored backup, as a rule. /admin/quarantine on its operations listener lists them."

  - name: stele-backups
    rules:
      - alert: SteleBackupOld
        # The last word counts for 30 days, so the alert also fires when the host that takes the backups is gone.
        expr: time() - max_over_time(stele_backup_complete_timestamp_seconds[30d]) > 26 * 3600
        labels: {severity: warning}
        annotations:
          summary: "the last whole backup in {{ $labels.backup }} is {{ $value | humanizeDuration }} old"
          do: "`journalctl -u stele-backup` on the host that takes it says why. A run that was broken off goes on where it was."
