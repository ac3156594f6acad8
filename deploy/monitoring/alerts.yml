# Prometheus alert rules for one Holdfast cluster.
groups:
  - name: holdfast
    rules:
      - alert: HoldfastNodeDown
        expr: up{job="holdfast"} == 0
        for: 2m
        labels: {severity: warning}
        annotations: {summary: 'Prometheus cannot scrape {{ $labels.instance }}.'}
      - alert: HoldfastNoLeader
        expr: max by (job) (holdfast_raft_is_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: 'The cluster has no leader, so workloads are frozen. See docs/recovery.md.'}
      - alert: HoldfastLeaderFlapping
        expr: max by (job) (changes(holdfast_raft_term[15m])) > 3
        labels: {severity: warning}
        annotations: {summary: 'More than three elections in 15 minutes. Check the network and the disks of the voters.'}
      - alert: HoldfastReplicaLagging
        expr: scalar(max(holdfast_applied_index)) - holdfast_applied_index > 100000
        for: 10m
        labels: {severity: warning}
        annotations: {summary: '{{ $labels.instance }} is {{ $value }} log entries behind.'}
      - alert: HoldfastNodeLost
        expr: max by (job) (holdfast_nodes{status="lost"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: '{{ $value }} nodes are lost. See `holdfast nodes`.'}
      - alert: HoldfastLaunchesFailing
        expr: max by (job) (holdfast_nodes_failing_launches) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: 'Launches keep failing on {{ $value }} nodes. See `holdfast cluster status`.'}
      - alert: HoldfastDataUnderReplicated
        expr: max by (job) (holdfast_under_replicated_leases{status="degraded"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: 'Stored data of {{ $value }} leases has only one reachable replica. See `holdfast cluster status`.'}
      - alert: HoldfastDataUnavailable
        expr: max by (job) (holdfast_under_replicated_leases{status="unavailable"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations: {summary: 'Stored data of {{ $value }} leases has no reachable replica. See `holdfast cluster status`.'}
      - alert: HoldfastGpuUnhealthy
        expr: holdfast_device_grade{grade=~"quarantined|missing"} == 1
        for: 1m
        labels: {severity: warning}
        annotations: {summary: '{{ $labels.UUID }} on {{ $labels.Hostname }} is {{ $labels.grade }}. See `holdfast gpus`.'}
      - alert: HoldfastGpuCheckFailing
        expr: max by (job, outcome) (holdfast_gpu_checks) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: '{{ $value }} GPU checks ended as {{ $labels.outcome }}. See `holdfast check list`.'}
      - alert: HoldfastLeasesInterrupted
        expr: min by (job, status) (holdfast_leases{status=~"frozen|migrating"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: 'Leases have been {{ $labels.status }} for 15 minutes. See `holdfast why`.'}
      - alert: HoldfastApiErrors
        expr: sum by (instance) (rate(holdfast_http_requests_total{status=~"5.."}[5m])) / sum by (instance) (rate(holdfast_http_requests_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations: {summary: 'More than 5 % of the requests to {{ $labels.instance }} fail.'}
      - alert: HoldfastWebhookFailing
        expr: max by (owner, subscription) (holdfast_webhook_failed_attempts + holdfast_webhook_dead_letters) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: 'Webhook {{ $labels.subscription }} has undelivered events. See `holdfast webhook show`.'}
      - alert: HoldfastEmailDelayed
        expr: min(holdfast_email_delay_seconds) > 3600
        for: 5m
        labels: {severity: warning}
        annotations: {summary: 'An email has waited for over an hour. See `holdfast email show`.'}
      - alert: HoldfastSubscriberStalled
        expr: max by (owner, subscription) (holdfast_subscription_lag_entries > 100000 and time() - holdfast_subscription_acknowledged_timestamp_seconds > 3600)
        for: 5m
        labels: {severity: warning}
        annotations: {summary: 'Subscription {{ $labels.subscription }} is far behind and has acknowledged nothing for an hour.'}
      - alert: HoldfastTenantOutOfFunds
        expr: max by (tenant) (holdfast_tenant_limit_exhausted{limit="funds"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: 'Tenant {{ $labels.tenant }} has no funds left and cannot run workloads. See `holdfast balance`.'}
      - alert: HoldfastServiceDown
        expr: max by (tenant, service) (holdfast_service_instances_desired > 0 and holdfast_service_instances_ready == 0)
        for: 15m
        labels: {severity: warning}
        annotations: {summary: 'Service {{ $labels.service }} of {{ $labels.tenant }} has no ready instance. See `holdfast service show`.'}
      - alert: HoldfastGpuAtRisk
        expr: max by (job) (holdfast_risk_warnings) > 0
        labels: {severity: warning}
        annotations: {summary: '{{ $value }} GPUs are on course to cross a limit within 48 hours. See `holdfast health`.'}
      - alert: HoldfastIdleLeases
        expr: max by (job) (holdfast_idle_leases) > 0
        for: 1h
        labels: {severity: warning}
        annotations: {summary: '{{ $value }} leases do not use their GPUs. See `holdfast health`.'}
      - alert: HoldfastGpuTimeLost
        expr: sum by (job, model) (holdfast_day_utilization_ratio{use=~"fragmentation|unhealthy|failover|startup"}) > 0.1
        for: 1h
        labels: {severity: warning}
        annotations: {summary: 'Over 10 % of the time of {{ $labels.model }} GPUs was lost in the last day. See `holdfast utilization`.'}
      - alert: HoldfastMaintenanceFailed
        expr: max by (job) (holdfast_maintenance_nodes{phase="failed"}) > 0
        labels: {severity: warning}
        annotations: {summary: 'Rolling maintenance has stopped at a node. See `holdfast maintenance status`.'}
      - alert: HoldfastBackupFailing
        expr: increase(holdfast_backup_failures_total[1h]) > 0
        labels: {severity: warning}
        annotations: {summary: 'A scheduled backup failed on {{ $labels.instance }}. See its log.'}
      - alert: HoldfastBackupStale
        expr: time() - max by (job) (holdfast_backup_last_success_timestamp_seconds) > 3 * max by (job) (holdfast_backup_interval_seconds)
        for: 30m
        labels: {severity: critical}
        annotations: {summary: 'No scheduled backup has succeeded for three intervals.'}
