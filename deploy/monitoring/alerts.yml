# Prometheus alert rules for one Holdfast cluster.
groups:
  - name: holdfast
    rules:
      - alert: HoldfastNodeDown
        expr: up{job="holdfast"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Prometheus cannot scrape {{ $labels.instance }}.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastnodedown
      - alert: HoldfastNoLeader
        # Nodes of earlier releases have only the second series.
        expr: max by (job) (holdfast_raft_leads_quorum or holdfast_raft_is_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'The cluster has no leader, so workloads are frozen.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastnoleader
      - alert: HoldfastLeaderFlapping
        expr: max by (job) (changes(holdfast_raft_term[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: 'More than three elections in 15 minutes. Check the network and the disks of the voters.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastleaderflapping
      - alert: HoldfastReplicaLagging
        expr: scalar(max(holdfast_applied_index)) - holdfast_applied_index > 100000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} is {{ $value }} log entries behind.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastreplicalagging
      - alert: HoldfastNodeLost
        expr: max by (job) (holdfast_nodes{status="lost"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} nodes are lost. See `holdfast node list`.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastnodelost
      - alert: HoldfastDiskLow
        expr: holdfast_disk_free_bytes / holdfast_disk_size_bytes < 0.1 or holdfast_disk_free_inodes / holdfast_disk_inodes < 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The {{ $labels.disk }} disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} of its space or inodes left.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastdisklow
      - alert: HoldfastDiskFull
        expr: holdfast_disk_free_bytes < 2^30
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'The {{ $labels.disk }} disk of {{ $labels.instance }} has {{ $value | humanize1024 }}B left.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastdiskfull
      - alert: HoldfastFsyncSlow
        expr: histogram_quantile(0.9, rate(holdfast_fsync_duration_seconds_bucket[5m])) > 0.256
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '10 % of the Raft log syncs on {{ $labels.instance }} take over {{ $value | humanizeDuration }}.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastfsyncslow
      - alert: HoldfastFsyncStalled
        expr: max_over_time(holdfast_fsync_longest_seconds[5m]) > 3
        labels: {severity: critical}
        annotations:
          summary: 'A sync of the Raft log on {{ $labels.instance }} has taken {{ $value | humanizeDuration }}.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastfsyncstalled
      - alert: HoldfastRenewalMarginLow
        expr: min_over_time(holdfast_node_lease_lowest_margin_seconds[5m]) < holdfast_node_lease_duration_seconds / 4
        labels: {severity: warning}
        annotations:
          summary: 'The node lease of {{ $labels.instance }} came within {{ $value | humanizeDuration }} of expiring.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastrenewalmarginlow
      - alert: HoldfastNodeLeaseExpired
        expr: holdfast_node_lease_margin_seconds == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} cannot renew its node lease, so its workloads are frozen.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastnodeleaseexpired
      - alert: HoldfastClockOffset
        expr: abs(holdfast_clock_seconds - timestamp(holdfast_clock_seconds)) > 2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The clocks of {{ $labels.instance }} and Prometheus differ by {{ $value | humanizeDuration }}.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastclockoffset
      - alert: HoldfastClusterTimeOffset
        expr: min by (job) (abs(holdfast_clock_offset_seconds)) > 60
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Cluster time differs from the clock of every node by at least {{ $value | humanizeDuration }}.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastclustertimeoffset
      - alert: HoldfastCertificateExpiring
        expr: (holdfast_certificate_expiry_timestamp_seconds{certificate="https"} - time()) / 86400 < 14 or (holdfast_certificate_expiry_timestamp_seconds{certificate!="https"} - time()) / 86400 < 90
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The {{ $labels.certificate }} certificate of {{ $labels.instance }} has {{ $value | printf "%.0f" }} days left.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastcertificateexpiring
      - alert: HoldfastLaunchesFailing
        expr: max by (job) (holdfast_nodes_failing_launches) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Launches keep failing on {{ $value }} nodes. See `holdfast cluster status`.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastlaunchesfailing
      - alert: HoldfastDataUnderReplicated
        expr: max by (job) (holdfast_under_replicated_leases{status="degraded"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'Stored data of {{ $value }} leases has only one reachable replica. See `holdfast cluster status`.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastdataunderreplicated
      - alert: HoldfastDataUnavailable
        expr: max by (job) (holdfast_under_replicated_leases{status="unavailable"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: 'Stored data of {{ $value }} leases has no reachable replica. See `holdfast cluster status`.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastdataunavailable
      - alert: HoldfastGpuUnhealthy
        expr: holdfast_device_grade{grade=~"quarantined|missing"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.UUID }} on {{ $labels.Hostname }} is {{ $labels.grade }}. See `holdfast gpu list`.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastgpuunhealthy
      - alert: HoldfastGpuOutOfService
        expr: holdfast_device_grade{grade=~"suspect|dirty"} == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.UUID }} on {{ $labels.Hostname }} has been {{ $labels.grade }} for 30 minutes. See `holdfast gpu list`.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastgpuoutofservice
      - alert: HoldfastGpuCheckFailing
        expr: max by (job, outcome) (holdfast_gpu_checks) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} GPU checks ended as {{ $labels.outcome }}. See `holdfast check list`.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastgpucheckfailing
      - alert: HoldfastLeasesInterrupted
        expr: min by (job, status) (holdfast_leases{status=~"frozen|migrating"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'Leases have been {{ $labels.status }} for 15 minutes. See `holdfast why`.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastleasesinterrupted
      - alert: HoldfastApiErrors
        expr: sum by (instance) (rate(holdfast_http_requests_total{status=~"5.."}[5m])) / sum by (instance) (rate(holdfast_http_requests_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'More than 5 % of the requests to {{ $labels.instance }} fail.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastapierrors
      - alert: HoldfastWebhookFailing
        expr: max by (owner, subscription) (holdfast_webhook_failed_attempts + holdfast_webhook_dead_letters) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'Webhook {{ $labels.subscription }} has undelivered events. See `holdfast webhook show`.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastwebhookfailing
      - alert: HoldfastEmailDelayed
        expr: min(holdfast_email_delay_seconds) > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'An email has waited for over an hour. See `holdfast email show`.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastemaildelayed
      - alert: HoldfastSubscriberStalled
        expr: max by (owner, subscription) (holdfast_subscription_lag_entries > 100000 and time() - holdfast_subscription_acknowledged_timestamp_seconds > 3600)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Subscription {{ $labels.subscription }} is far behind and has acknowledged nothing for an hour.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastsubscriberstalled
      - alert: HoldfastTenantOutOfFunds
        expr: max by (tenant) (holdfast_tenant_limit_exhausted{limit="funds"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Tenant {{ $labels.tenant }} has no funds left and cannot run workloads. See `holdfast balance`.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfasttenantoutoffunds
      - alert: HoldfastServiceDown
        expr: max by (tenant, service) (holdfast_service_instances_desired > 0 and holdfast_service_instances_ready == 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'Service {{ $labels.service }} of {{ $labels.tenant }} has no ready instance. See `holdfast service show`.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastservicedown
      - alert: HoldfastGpuAtRisk
        expr: max by (job) (holdfast_risk_warnings) > 0
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} GPUs are projected to cross a limit within 48 hours. See `holdfast health`.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastgpuatrisk
      - alert: HoldfastIdleLeases
        expr: max by (job) (holdfast_idle_leases) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} leases do not use their GPUs. See `holdfast health`.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastidleleases
      - alert: HoldfastGpuTimeLost
        expr: sum by (job, model) (holdfast_day_utilization_ratio{use=~"fragmentation|unhealthy|failover|startup"}) > 0.1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: 'Over 10 % of the time of {{ $labels.model }} GPUs was lost in the last day. See `holdfast utilization`.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastgputimelost
      - alert: HoldfastMaintenanceFailed
        expr: max by (job) (holdfast_maintenance_nodes{phase="failed"}) > 0
        labels: {severity: warning}
        annotations:
          summary: 'Rolling maintenance has stopped at a node. See `holdfast maintenance show`.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastmaintenancefailed
      - alert: HoldfastBackupFailing
        expr: increase(holdfast_backup_failures_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: 'A scheduled backup failed on {{ $labels.instance }}. See its log.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastbackupfailing
      - alert: HoldfastBackupStale
        expr: time() - max by (job) (holdfast_backup_last_success_timestamp_seconds) > 3 * max by (job) (holdfast_backup_interval_seconds)
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: 'No scheduled backup has succeeded for three intervals.'
          runbook_url: file:///usr/share/doc/holdfast/docs/troubleshooting.md#holdfastbackupstale
