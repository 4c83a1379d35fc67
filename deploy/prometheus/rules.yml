# Recording rules for the dashboard, and alerts. Each alert's `do` annotation has the fix.
# Every aggregation keeps the label stele_cluster, so that one Prometheus can watch several clusters.
# A rate needs two samples. Each rate over 1m therefore falls back to 3m, which is enough at
# Prometheus's default scrape interval of one minute.
groups:
  - name: stele-recorded
    rules:
      # The label `protocol` is "redis", or the first part of an HTTP path. Redis commands without a
      # key are left out, because a client's pings succeed while all its other commands fail.
      - record: stele:responses:rate1m
        expr: |
          sum by (stele_cluster, node_region, protocol, http_request_method, http_response_status_code, outcome) (
            label_replace(
              rate(http_server_request_duration_seconds_count{http_route=~"/(documents|objects|subjects|keys|secrets).*"}[1m])
              or rate(http_server_request_duration_seconds_count{http_route=~"/(documents|objects|subjects|keys|secrets).*"}[3m]),
              "protocol", "$1", "http_route", "/([a-z]+).*"
            )
            or label_replace(
              rate(stele_redis_commands_total{command=~"del|exists|get|getdel|mget|psetex|pttl|set|setex|setnx|strlen|ttl|unlink"}[1m])
              or rate(stele_redis_commands_total{command=~"del|exists|get|getdel|mget|psetex|pttl|set|setex|setnx|strlen|ttl|unlink"}[3m]),
              "protocol", "redis", "", ""
            )
          )
      - record: stele:latency_seconds_bucket:rate1m
        expr: |
          sum by (stele_cluster, node_region, protocol, le) (
            label_replace(
              rate(http_server_request_duration_seconds_bucket{http_route=~"/(documents|objects|subjects|keys|secrets).*"}[1m])
              or rate(http_server_request_duration_seconds_bucket{http_route=~"/(documents|objects|subjects|keys|secrets).*"}[3m]),
              "protocol", "$1", "http_route", "/([a-z]+).*"
            )
            or label_replace(
              rate(stele_redis_command_duration_seconds_bucket{command=~"del|exists|get|getdel|mget|psetex|pttl|set|setex|setnx|strlen|ttl|unlink"}[1m])
              or rate(stele_redis_command_duration_seconds_bucket{command=~"del|exists|get|getdel|mget|psetex|pttl|set|setex|setnx|strlen|ttl|unlink"}[3m]),
              "protocol", "redis", "", ""
            )
          )
      - record: stele:requests:rate1m
        expr: sum by (stele_cluster, node_region, protocol, http_request_method) (stele:responses:rate1m)
      - record: stele:secret_requests:rate1m
        expr: |
          sum by (stele_cluster, node_region, outcome) (
            rate(stele_secret_requests_total[1m]) or rate(stele_secret_requests_total[3m])
          )
      - record: stele:tenant_throttled:rate1m
        expr: |
          sum by (stele_cluster, node_region, tenant) (
            rate(stele_tenant_throttled_total[1m]) or rate(stele_tenant_throttled_total[3m])
          )
      # Status 429 means overload or an exceeded quota. This is the share that quotas do not explain.
      - record: stele:overload_share:ratio1m
        expr: |
          clamp_min(
            1 - (
              sum by (stele_cluster, node_region) (
                stele:tenant_throttled:rate1m or -stele:responses:rate1m{outcome="quota-exceeded"}
              ) > 0
            )
            / sum by (stele_cluster, node_region) (stele:responses:rate1m{http_response_status_code="429"} > 0),
            0
          )
      - record: stele:errors:ratio1m
        # Until a request fails there is no error series, so fall back to 0 instead of no data.
        # A secret whose home is down gets 503, but that is the failure of another region.
        expr: |
          clamp_min(sum by (stele_cluster, node_region, protocol) (
            stele:responses:rate1m{http_response_status_code="429"} * on (stele_cluster, node_region) group_left stele:overload_share:ratio1m
            or stele:responses:rate1m{http_response_status_code=~"5..|429"}
            or stele:responses:rate1m{outcome=~"disk-low|internal|overloaded|partly-applied|read-timeout|short-of-memory|too-many-requests|unavailable|write-timeout"}
            or label_replace(-stele:secret_requests:rate1m{outcome="home-unavailable"}, "protocol", "secrets", "", "")
            or 0 * stele:responses:rate1m
          ), 0)
          / sum by (stele_cluster, node_region, protocol) (stele:responses:rate1m)
      - record: stele:latency_seconds:p50_1m
        expr: histogram_quantile(0.5, stele:latency_seconds_bucket:rate1m)
      - record: stele:latency_seconds:p99_1m
        expr: histogram_quantile(0.99, stele:latency_seconds_bucket:rate1m)
      # Each node's watermark holds for its whole region, so the smallest lag is the region's lag.
      - record: stele:region_lag_seconds:min
        expr: min by (stele_cluster, node_region, region) (stele_region_lag_seconds)

  - name: stele-nodes
    rules:
      # Nodes of a region that was declared gone are not expected to be up.
      - record: stele:expected_nodes:up
        expr: |
          up{job="stele"}
          unless on (stele_cluster, node_region) label_replace(max by (stele_cluster, region) (stele_region_gone) == 1, "node_region", "$1", "region", "(.*)")
      - alert: SteleRegionDown
        # SteleNoQuorum needs a node that can report it. The delay covers a lone node's restart.
        expr: |
          count by (stele_cluster, node_region) (stele:expected_nodes:up)
          unless count by (stele_cluster, node_region) (
            stele:expected_nodes:up == 1 unless on (stele_cluster, node) stele_trouble{weight="unready"} == 1
          )
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "no node in region {{ $labels.node_region }} is ready, or all reject Prometheus"
          do: "Run `stele doctor`, and follow its advice. If the nodes are healthy, Prometheus needs a new token: `stele token new prometheus --allow metrics --days 400`."
      - alert: SteleNodesMissing
        # A target that leaves service discovery has no `up` series. A region is expected for an
        # hour after its last scrape, and a cluster for as long as its controller is a target.
        expr: |
          (
            count by (stele_cluster, node_region) (count_over_time(up{job="stele"}[1h]))
            unless on (stele_cluster, node_region) up{job="stele"}
            unless on (stele_cluster, node_region) label_replace(max by (stele_cluster, region) (stele_region_gone) == 1, "node_region", "$1", "region", "(.*)")
          ) or on (stele_cluster) (
            count by (stele_cluster) (up{job="stele-controller"}) unless on (stele_cluster) up{job="stele"}
          )
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "all nodes of a region have disappeared from Prometheus's targets"
          do: "Check `stele status`, and regenerate the targets with `stele prometheus targets`. If you removed the nodes on purpose, the alert clears within an hour."
      - alert: SteleNodeDown
        # The delay covers a planned restart. The other replicas serve the node's documents.
        expr: stele:expected_nodes:up == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} in region {{ $labels.node_region }} is down, or rejects Prometheus"
          do: "Check `stele status`. If the node is down, its last log line has the reason; run `stele start {{ $labels.node }}`. If it hangs, run `stele restart {{ $labels.node }}`."
      - alert: SteleNodeRestarting
        # A node that keeps crashing is never down for long enough to trigger SteleNodeDown.
        # Scrapes can miss every outage, but not the new start time. The second clause finds a node
        # that keeps becoming unreachable without a restart.
        expr: |
          changes(process_start_time_seconds{job="stele"}[15m]) > 3 and stele:expected_nodes:up
          or changes(stele:expected_nodes:up[15m]) > 6
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has restarted or been down more than three times in 15 minutes"
          do: "`stele logs {{ $labels.node }}` shows why it exits. If the log has no reason, check whether the host runs out of memory."
      - alert: SteleNodeDoubted
        # A node that is down explains the suspicion, and has its own alert.
        expr: |
          sum by (stele_cluster, node_region) (stele_members{state=~"suspect|dead"}) > 0
          unless on (stele_cluster, node_region) up{job="stele"} == 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "nodes in region {{ $labels.node_region }} suspect that a peer has failed"
          do: "`stele doctor` names the peer. If the peer responds, check the network between the nodes."
      - alert: SteleNodesApart
        expr: stele_trouble{check="links"} == 1
        for: 2s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} cannot reach a node that others can"
          do: "This is a partial network partition. `stele doctor` names the node and port; check the network and the firewalls between the two."
      - alert: SteleNotReady
        expr: stele_trouble{weight="unready",check!~"draining|membership"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} is not ready ({{ $labels.check }})"
          do: "A readiness check fails. Run `stele doctor`, and start the node's peers. Joining and fenced partitions recover by themselves once their replicas are up, and catch-up ends once the region has the writes that it missed."
      - alert: SteleLeftDrained
        expr: stele_trouble{check="draining"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has been drained for 15 minutes"
          do: "An operator drained the node. To put it back in service, run `stele drain --back {{ $labels.node }}`."
      - alert: SteleNoQuorum
        expr: max by (stele_cluster, node_region) (stele_partitions_without_quorum) > 0
        for: 2s
        labels: {severity: critical}
        annotations:
          summary: "region {{ $labels.node_region }} has no quorum for {{ $value }} of its partitions"
          do: "Most replicas of these partitions are down; no data is lost. Start the nodes that `stele status` lists as down."
      - alert: SteleUnderReplicated
        # During a rolling restart some node is always down, but others keep returning.
        expr: |
          max by (stele_cluster, node_region) (stele_under_replicated_partitions) > 0
          unless on (stele_cluster, node_region) (up{job="stele"} == 1 and up{job="stele"} offset 1m == 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "region {{ $labels.node_region }} has too few replicas for {{ $value }} of its partitions"
          do: "A node has been down for five minutes. Start it, or replace it with `stele replace NODE`."
      - alert: SteleLayoutStuck
        # A node that copies data for hours is making progress, and does not trigger this alert.
        expr: max by (stele_cluster, node_region) (stele_layout_still_seconds) > 300
        for: 2s
        labels: {severity: warning}
        annotations:
          summary: "rebalancing in region {{ $labels.node_region }} has made no progress for {{ $value | humanizeDuration }}"
          do: "Every member must be up, and nothing is purged meanwhile. `stele doctor` names the blocking node. If its disk is lost, run `stele replace NODE`."

  - name: stele-disks-and-clocks
    rules:
      - alert: SteleDiskLow
        expr: stele_trouble{check="disk"} == 1
        for: 2s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} is low on disk space and rejects creates"
          do: "Free space on its disk, or enlarge the disk. The node still accepts deletes, and recovers without a restart."
      - alert: SteleDiskSlow
        expr: stele_trouble{check="commits"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.node }} is slow, which delays writes"
          do: "Check the disk's health, and what else uses the disk. `stele doctor` shows the write latency."
      - alert: SteleNodeSlow
        expr: |
          max by (stele_cluster, node) (label_replace(
            count by (stele_cluster, peer) (stele_slow_peer_response_seconds) >= 2,
            "node", "$1", "peer", "(.*)"
          ))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} responds much more slowly than the other nodes"
          do: "Check its disk, its CPU time and its network for lost packets. `stele doctor` shows its response time."
      - alert: SteleClockSkewed
        expr: stele_trouble{check="clock"} == 1
        for: 2s
        labels: {severity: critical}
        annotations:
          summary: "the clock of {{ $labels.node }} differs from most of its peers"
          do: "Expiry and purging depend on the clock. Correct it, and check that a time service such as NTP is running. `stele doctor` shows the skew."
      - alert: SteleClocksJumped
        expr: stele_trouble{check="jump"} == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "the clock of {{ $labels.node }} has jumped together with those of its peers"
          do: "If the new time is wrong, correct it before the nodes accept it; if it is right, run `stele clocks --confirm`. `stele doctor` shows the size of the jump, and the time that is left."
      - alert: SteleProviderAway
        expr: stele_trouble{check="provider"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} cannot fetch the identity provider's keys"
          do: "`stele doctor` shows the reason. The node uses its cached keys meanwhile; without any, it returns 503 for the provider's tokens."
      - alert: SteleAccessLogLosesLines
        expr: increase(stele_access_log_lost_lines_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has served requests that are missing from its access log"
          do: "`stele doctor` shows the reason. Free space for the log, or check the program that reads it."
      - alert: SteleCertificateEnds
        # The client-facing certificate may be renewed automatically a few weeks before it expires.
        expr: |
          stele_certificate_expires_timestamp_seconds{certificate!="clients"} - time() < 30 * 86400
          or stele_certificate_expires_timestamp_seconds{certificate="clients"} - time() < 10 * 86400
        labels: {severity: warning}
        annotations:
          summary: "a certificate of {{ $labels.node }} expires in {{ $value | humanizeDuration }} ({{ $labels.certificate }})"
          do: "Run `stele renew {{ $labels.node }}`; no restart is needed. For the CA, run `stele rotate start`. For the certificate that clients see, replace the files named under [tls]. `stele doctor` has details."
      - alert: SteleOperatorFileExpires
        # Nodes export this only for files that are in use and expire within 30 days.
        expr: min by (stele_cluster, operator, client) (stele_expiring_operator_file_seconds)
        labels: {severity: warning}
        annotations:
          summary: "the operator file that {{ $labels.client }} uses expires in {{ $value | humanizeDuration }} ({{ $labels.operator }})"
          do: "Backups and commands that use this file will then fail. `stele doctor` shows how to replace it."
      - alert: SteleTokenExpires
        # Nodes export this only for tokens that are in use and near or past the end of their lifetime.
        expr: min by (stele_cluster, token) (stele_expiring_token_seconds)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the token {{ $labels.token }} is in use, and has {{ $value | humanizeDuration }} left"
          do: "Give the application a new token under the same name. `stele doctor` names the client, and prints the command."
      - alert: SteleRotationUnfinished
        expr: max by (stele_cluster) (stele_credentials_rotating) == 1
        for: 24h
        labels: {severity: warning}
        annotations:
          summary: "a rotation started a day ago, and the old credentials still work"
          do: "`stele rotate status` lists the old tokens in use. Give applications the new ca.crt and new tokens, then run `stele rotate finish`."
      - alert: SteleCorruption
        expr: increase(stele_scrub_corrupt_total[10m]) + increase(stele_corrupt_records_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} found corrupt records"
          do: "Check the disk's health, and keep the other replicas up. `stele doctor` shows whether the records were repaired. If it recurs, run `stele replace {{ $labels.node }}`."
      - alert: SteleKeysLost
        expr: increase(stele_lost_keys_total[10m]) + stele_broken_key_pages > 0
        labels: {severity: critical}
        annotations:
          summary: "both key files of {{ $labels.node }} are damaged"
          do: "Check the disk's health, and keep the other replicas up. `stele doctor` shows whether the documents were repaired. If it recurs, run `stele replace {{ $labels.node }}`."
      - alert: SteleNodeKeysAtRisk
        expr: stele_trouble{check="node-keys"} == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} could not start again with its list of node keys"
          do: "The list is unusable, or lacks a key in use. Do not stop the node, which has the keys in memory. `stele doctor` gives the cause."

  - name: stele-regions
    rules:
      - alert: SteleRegionCutOff
        expr: max by (stele_cluster, node_region, region) (stele_region_connected_nodes) == 0
        labels: {severity: critical}
        annotations:
          summary: "region {{ $labels.node_region }} cannot reach region {{ $labels.region }}"
          do: "Bring the region or the network back. Both regions keep serving and catch up automatically. Tombstones are not purged meanwhile."
      - alert: SteleRegionLags
        expr: stele:region_lag_seconds:min > 60
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "region {{ $labels.node_region }} may lack writes that region {{ $labels.region }} accepted in the last {{ $value | humanizeDuration }}"
          do: "A node has not confirmed that all its writes have arrived, because it is down, cut off or slow. `stele doctor` names it."
      - alert: SteleOutboxDropped
        expr: increase(stele_outbox_dropped_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "the outbox for other regions on {{ $labels.node }} has overflowed"
          do: "No data is lost: anti-entropy repair takes over. Restore the other region, and raise regions.outbox_bytes_max if outages are long."

  - name: stele-documents
    rules:
      - alert: SteleErrors
        expr: stele:errors:ratio1m > 0.05
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the {{ $labels.protocol }} requests in region {{ $labels.node_region }} fail"
          do: "`stele doctor` shows the cause, and `stele top` shows which nodes return errors."
      - alert: SteleTenantThrottled
        expr: sum by (stele_cluster, tenant) (stele:tenant_throttled:rate1m) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the tenant {{ $labels.tenant }} has been exceeding its quota"
          do: "Other tenants are not affected. `stele token list` shows the quota. Slow the application down, or raise the quota with `stele tenant limit {{ $labels.tenant }} --requests-per-s NUMBER --bytes-per-s NUMBER`."
      - alert: SteleShortOfMemory
        # The second condition also holds while no client happens to send a large request.
        expr: |
          max without (missing) (rate(stele_refused_total{missing="memory"}[1m]) or rate(stele_refused_total{missing="memory"}[3m])) > 0
          or stele_memory_left_bytes < 64 * 1024 * 1024
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has been rejecting large requests for lack of memory"
          do: "`stele doctor` shows which limit was reached. Give the node more memory and raise http.memory_bytes_max, or make clients send fewer large requests at once."
      - alert: SteleShortOfConnections
        expr: max without (missing) (rate(stele_refused_total{missing="connections"}[1m]) or rate(stele_refused_total{missing="connections"}[3m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has been rejecting new connections"
          do: "Check that clients reuse their connections. If they do, raise http.connections_max, or add nodes."
      - alert: StelePurgeStuck
        expr: max by (stele_cluster, reason) (stele_purge_vetoed_seconds) > 300
        labels: {severity: warning}
        annotations:
          summary: "the purge of deleted documents has been blocked for {{ $value | humanizeDuration }} ({{ $labels.reason }})"
          do: "`stele doctor` names the node that blocks it, and the fix. Deleted documents keep using disk space until then."
      - alert: SteleErasureOverdue
        expr: stele_erasure_overdue_seconds > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}, or a node that it has yet to reach, may hold erased or expired content {{ $value | humanizeDuration }} past the erasure deadline"
          do: "Run `stele doctor`: a full disk, a wrong clock or replicas that are down delay erasure. If the cluster is healthy, raise lifecycle.erasure_deadline_s."
      - alert: SteleErasureLimit
        expr: max by (stele_cluster) (stele_erasure_limit_used_ratio) >= 0.5
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of a limit on recent erasures is used, and at the limit erasures are rejected"
          do: "`stele doctor` names the tenant. Start any node that is down, because each repeat of an erasure counts until then."
      - alert: SteleRemovedAlive
        expr: stele_purge_contradicted_total > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} purged documents that another node holds as live"
          do: "Keep the logs (the `purge.contradicted` events have the ids) and report this as a bug."
      - alert: SteleHintsDropped
        expr: increase(stele_hints_dropped_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has dropped hints ({{ $labels.reason }})"
          do: "No data is lost: anti-entropy repair takes over. Start the node that the hints were for, then run `stele repair`."
      - alert: SteleOrphans
        expr: stele_orphans_total > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has quarantined stale copies that no replica knows ({{ $value }})"
          do: "These copies are not served, and usually come from a restored backup. `stele doctor` shows whether any is corrupt, so that its document may be lost. /admin/quarantine on the node's operations port lists them."

  - name: stele-backups
    rules:
      - alert: SteleBackupFailed
        # The nodes learn only of complete backups, so a failure comes from the scheduler: systemd
        # through node_exporter, or the chart's CronJob through kube-state-metrics. The controller's
        # Service identifies the CronJobs that are Stele's.
        expr: |
          node_systemd_unit_state{name="stele-backup.service", state="failed"} == 1
          or max by (stele_cluster, namespace, cronjob) (
            label_replace(up{job="stele-controller"}, "cronjob", "$1-backup", "service", "(.*)-controller")
          ) and on (namespace, cronjob) (
            kube_cronjob_status_last_schedule_time
            unless kube_cronjob_status_last_successful_time >= kube_cronjob_status_last_schedule_time
            unless kube_cronjob_status_active > 0
          )
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the latest scheduled backup or its verification has failed"
          do: "Check `journalctl -u stele-backup` on the backup host, fix the cause, and run `systemctl start stele-backup`."
      - alert: SteleBackupOld
        # The backup host's last sample counts for 30 days, so the alert also fires if that host is
        # gone. The nodes know the time of the latest backup to any target, but not its location.
        expr: |
          time() - max_over_time(stele_backup_complete_timestamp_seconds[30d]) > 26 * 3600
          or label_replace(time() - (max by (stele_cluster) (stele_last_backup_timestamp_seconds) > 0), "backup", "any location", "", "") > 26 * 3600
        labels: {severity: warning}
        annotations:
          summary: "the last complete backup in {{ $labels.backup }} is {{ $value | humanizeDuration }} old"
          do: "Check `journalctl -u stele-backup` on the backup host. An interrupted backup resumes where it stopped."
      - alert: SteleBackupLagging
        # An update covers all nodes, even if only one of them has received its confirmation.
        expr: min by (stele_cluster) (stele_backup_lag_seconds > 0) > 60
        labels: {severity: warning}
        annotations:
          summary: "the followed backup is {{ $value | humanizeDuration }} behind"
          do: "Check that all nodes and the backup's follower are running, and read the follower's log. If that backup is retired, run `stele backup --unfollow`."
      - alert: SteleBackupDamaged
        # A follower usually heals its backup within this time.
        expr: max by (stele_cluster) (stele_damaged_backups) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "a backup has a missing or corrupt file, so its restore would fail"
          do: "`stele doctor` names the backup, and prints the command that copies the data again."
      - alert: SteleBackupAhead
        # A single node can miss an update while it is down.
        expr: min by (stele_cluster) (stele_backup_ahead) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the cluster is older than its backup, so it rejects clients or may serve erased documents"
          do: "Run `stele restore BACKUP`. If another cluster has written to that backup, stop one of the two instead."
      - alert: SteleBackupMissing
        expr: max by (stele_cluster) (stele_last_backup_timestamp_seconds) == 0
        for: 26h
        labels: {severity: warning}
        annotations:
          summary: "the cluster has had no complete backup since it was created"
          do: "Schedule `stele backup TARGET`. If it is scheduled, check its log. Silence this alert for a cluster that needs no backups."

  # Only the Helm chart has a controller.
  - name: stele-controller
    rules:
      - alert: SteleControllerFailing
        expr: |
          max by (stele_cluster, namespace, service) (
            stele_controller_failing == 1 or up{job="stele-controller"} == 0
          )
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the Helm chart's controller is failing or down"
          do: "`kubectl --namespace {{ $labels.namespace }} logs deployment/{{ $labels.service }}` shows the cause. The nodes keep serving, but changed values may not be applied, and certificates and tokens may not be renewed."
      - alert: SteleControllerStuck
        expr: stele_controller_unreconciled_seconds > 6 * 3600 unless stele_controller_failing == 1
        labels: {severity: warning}
        annotations:
          summary: "the cluster has not matched its Helm values for {{ $value | humanizeDuration }}"
          do: "`kubectl --namespace {{ $labels.namespace }} logs deployment/{{ $labels.service }}` shows what the controller is waiting for. A large rebalancing or restore can take this long."
