# Alerts for Prometheus. Each one is explained in docs/operating/alerts.md: what it means, how to check, what to do.
# `critical`: packets are lost, or pass without a rule. `warning`: the next failure would hurt.
# The job of each cluster has a name of its own that begins with `tidegate`. `make alerts` checks this file.
groups:
  - name: tidegate
    rules:
      - alert: TidegateDown
        expr: up{job=~"tidegate.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "If its daemon is gone, it forwards nothing. See docs/operating/alerts.md#tidegatedown"

      - alert: TidegateNotFailClosed
        expr: tidegate_wall_kernel_forwarding_off == 0 or tidegate_wall_xdp_program_attached == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: traffic may pass without a rule"
          description: "The kernel may forward past the firewall. See docs/operating/alerts.md#tidegatenotfailclosed"

      - alert: TidegateAddressUnanswered
        expr: sum by (job, group) (tidegate_group_held) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Nobody answers for the virtual addresses of group {{ $labels.group }}"
          description: "Hosts have lost their gateway. See docs/operating/alerts.md#tidegateaddressunanswered"

      - alert: TidegateAddressAnsweredTwice
        expr: sum by (job, group) (tidegate_group_held) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} nodes answer for the virtual addresses of group {{ $labels.group }}"
          description: "They do not hear each other. See docs/operating/alerts.md#tidegateaddressansweredtwice"

      - alert: TidegateSessionsRefused
        expr: sum by (job, instance) (increase(tidegate_sessions_failed_total[5m])) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no room for new sessions"
          description: "New connections fail. See docs/operating/alerts.md#tidegatesessionsrefused"

      - alert: TidegateNotInSync
        expr: tidegate_sync_in_sync == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not hold all sessions"
          description: "It could not take over without breaking connections. See docs/operating/alerts.md#tidegatenotinsync"

      - alert: TidegateNoQuorum
        expr: tidegate_cluster_quorum == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} hears no majority of its cluster"
          description: "Changes of the policy are refused. See docs/operating/alerts.md#tidegatenoquorum"

      - alert: TidegateDegraded
        expr: tidegate_degraded > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} things do not work"
          description: "`tidegate status` there names them. See docs/operating/alerts.md#tidegatedegraded"

      - alert: TidegateNoFailover
        expr: min by (job) (tidegate_failover_ready) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: one more failure would cut people off"
          description: "`tidegate cluster impact` says which, and why. See docs/operating/alerts.md#tidegatenofailover"

      - alert: TidegateRestarts
        expr: resets(tidegate_uptime_seconds[1h]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has started {{ $value }} times within an hour"
          description: "Its daemon crashes or hangs. See docs/operating/alerts.md#tidegaterestarts"

      - alert: TidegateTableFills
        expr: max by (job) (tidegate_cluster_occupancy_percent) > 90
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The session tables are {{ $value | printf \"%.0f\" }} % full"
          description: "From 98 % on new sessions are refused. See docs/operating/alerts.md#tidegatetablefills"

      # Tries are as likely to fail as ports are to be in use: with three quarters it takes four.
      - alert: TidegateNatPortsLow
        expr: >-
          sum by (job, instance) (rate(tidegate_nat_tries_total[5m]))
          > 4 * sum by (job, instance) (rate(tidegate_nat_draws_total[5m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs out of ports for translated connections"
          description: "New connections will fail. See docs/operating/alerts.md#tidegatenatportslow"

      - alert: TidegateCertificateExpires
        expr: tidegate_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the certificate ends in {{ $value | humanizeDuration }}"
          description: "It was not renewed. See docs/operating/alerts.md#tidegatecertificateexpires"

      - alert: TidegateRevocationListStale
        expr: min by (job, group) (tidegate_gateway_crl_expiry_timestamp_seconds) < time()
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: a revocation list of group {{ $labels.group }} is missing or has expired"
          description: "Revoked clients may get in. See docs/operating/alerts.md#tidegaterevocationliststale"

      - alert: TidegateNotProven
        expr: >-
          max by (job) (tidegate_drill_last_passed_timestamp_seconds) < time() - 90 * 86400
          and on (job) max by (job) (tidegate_cluster_members) > 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: no drill has passed for 90 days"
          description: "Nobody knows whether a failover would work. See docs/operating/alerts.md#tidegatenotproven"
