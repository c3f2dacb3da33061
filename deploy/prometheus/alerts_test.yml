# For each alert: series that raise it, and next to them some that must not. `make alerts` runs this.
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - name: a node that is gone, and one that missed a scrape
    interval: 15s
    input_series:
      - {series: 'up{job="tidegate", instance="fw-1"}', values: '1 0x20'}
      - {series: 'up{job="tidegate", instance="fw-2"}', values: '1 0 1x20'}
      - {series: 'up{job="other", instance="web"}', values: '0x20'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TidegateDown}
      - eval_time: 2m
        alertname: TidegateDown
        exp_alerts:
          - exp_labels: {severity: critical, job: tidegate, instance: fw-1}
            exp_annotations:
              summary: fw-1 does not answer
              description: If its daemon is gone, it forwards nothing. See docs/operating/alerts.md#tidegatedown

  - name: either wall is missing; a witness has none
    interval: 15s
    input_series:
      - {series: 'tidegate_wall_kernel_forwarding_off{instance="fw-1"}', values: '0x20'}
      - {series: 'tidegate_wall_xdp_program_attached{instance="fw-1"}', values: '1x20'}
      - {series: 'tidegate_wall_kernel_forwarding_off{instance="fw-2"}', values: '1x20'}
      - {series: 'tidegate_wall_xdp_program_attached{instance="fw-2"}', values: '0x20'}
      - {series: 'tidegate_wall_kernel_forwarding_off{instance="fw-3"}', values: '1x20'}
      - {series: 'tidegate_wall_xdp_program_attached{instance="fw-3"}', values: '1x20'}
      - {series: 'tidegate_degraded{instance="wit"}', values: '0x20'}
    alert_rule_test:
      - eval_time: 1m
        alertname: TidegateNotFailClosed
        exp_alerts:
          - exp_labels: {severity: critical, instance: fw-1}
            exp_annotations:
              summary: "fw-1: traffic may pass without a rule"
              description: The kernel may forward past the firewall. See docs/operating/alerts.md#tidegatenotfailclosed
          - exp_labels: {severity: critical, instance: fw-2}
            exp_annotations:
              summary: "fw-2: traffic may pass without a rule"
              description: The kernel may forward past the firewall. See docs/operating/alerts.md#tidegatenotfailclosed

  # Group 1 moves in order, group 2 has lost its holder, group 3 has two. The other cluster has a group 1 too.
  - name: groups without a holder, with one, and with two
    interval: 15s
    input_series:
      - {series: 'tidegate_group_held{job="tidegate", instance="fw-1", group="1"}', values: '1 1 0x20'}
      - {series: 'tidegate_group_held{job="tidegate", instance="fw-2", group="1"}', values: '0 0 0 1x20'}
      - {series: 'tidegate_group_held{job="tidegate-b", instance="fw-9", group="1"}', values: '1x20'}
      - {series: 'tidegate_group_held{job="tidegate", instance="fw-1", group="2"}', values: '1 0x20'}
      - {series: 'tidegate_group_held{job="tidegate", instance="fw-2", group="2"}', values: '0x20'}
      - {series: 'tidegate_group_held{job="tidegate", instance="fw-1", group="3"}', values: '1x20'}
      - {series: 'tidegate_group_held{job="tidegate", instance="fw-2", group="3"}', values: '1x20'}
    alert_rule_test:
      - eval_time: 2m
        alertname: TidegateAddressUnanswered
        exp_alerts:
          - exp_labels: {severity: critical, job: tidegate, group: 2}
            exp_annotations:
              summary: Nobody answers for the virtual addresses of group 2
              description: Hosts have lost their gateway. See docs/operating/alerts.md#tidegateaddressunanswered
      - eval_time: 2m
        alertname: TidegateAddressAnsweredTwice
        exp_alerts:
          - exp_labels: {severity: critical, job: tidegate, group: 3}
            exp_annotations:
              summary: 2 nodes answer for the virtual addresses of group 3
              description: They do not hear each other. See docs/operating/alerts.md#tidegateaddressansweredtwice

  - name: new sessions are refused now; others were yesterday
    interval: 15s
    input_series:
      - {series: 'tidegate_sessions_failed_total{job="tidegate", instance="fw-1", worker="0"}', values: '0x8 0+100x40'}
      - {series: 'tidegate_sessions_failed_total{job="tidegate", instance="fw-2", worker="0"}', values: '7000x50'}
    alert_rule_test:
      - {eval_time: 2m, alertname: TidegateSessionsRefused}
      - eval_time: 6m
        alertname: TidegateSessionsRefused
        exp_alerts:
          - exp_labels: {severity: critical, job: tidegate, instance: fw-1}
            exp_annotations:
              summary: fw-1 has no room for new sessions
              description: New connections fail. See docs/operating/alerts.md#tidegatesessionsrefused

  # fw-1 has just started, and gets its sessions; fw-2 never gets them.
  - name: a node that stays out of sync
    interval: 15s
    input_series:
      - {series: 'tidegate_sync_in_sync{instance="fw-1"}', values: '0x4 1x40'}
      - {series: 'tidegate_sync_in_sync{instance="fw-2"}', values: '0x40'}
    alert_rule_test:
      - {eval_time: 4m, alertname: TidegateNotInSync}
      - eval_time: 6m
        alertname: TidegateNotInSync
        exp_alerts:
          - exp_labels: {severity: warning, instance: fw-2}
            exp_annotations:
              summary: fw-2 does not hold all sessions
              description: It could not take over without breaking connections. See docs/operating/alerts.md#tidegatenotinsync

  - name: no quorum, and something that does not work
    interval: 15s
    input_series:
      - {series: 'tidegate_cluster_quorum{instance="fw-1"}', values: '0x40'}
      - {series: 'tidegate_cluster_quorum{instance="fw-2"}', values: '1x40'}
      - {series: 'tidegate_degraded{instance="fw-1"}', values: '2x40'}
      - {series: 'tidegate_degraded{instance="fw-2"}', values: '0x40'}
    alert_rule_test:
      - eval_time: 3m
        alertname: TidegateNoQuorum
        exp_alerts:
          - exp_labels: {severity: warning, instance: fw-1}
            exp_annotations:
              summary: fw-1 hears no majority of its cluster
              description: Changes of the policy are refused. See docs/operating/alerts.md#tidegatenoquorum
      - eval_time: 6m
        alertname: TidegateDegraded
        exp_alerts:
          - exp_labels: {severity: warning, instance: fw-1}
            exp_annotations:
              summary: "fw-1: 2 things do not work"
              description: "`tidegate status` there names them. See docs/operating/alerts.md#tidegatedegraded"

  - name: a daemon that starts again and again, and one that was upgraded
    interval: 1m
    input_series:
      - {series: 'tidegate_uptime_seconds{instance="fw-1"}', values: '0+60x5 0+60x5 0+60x5 0+60x20'}
      - {series: 'tidegate_uptime_seconds{instance="fw-2"}', values: '9000+60x20 0+60x20'}
    alert_rule_test:
      - eval_time: 30m
        alertname: TidegateRestarts
        exp_alerts:
          - exp_labels: {severity: warning, instance: fw-1}
            exp_annotations:
              summary: fw-1 has started 3 times within an hour
              description: Its daemon crashes or hangs. See docs/operating/alerts.md#tidegaterestarts

  # The end of the certificate is a Unix time, and the test begins at 0: 13 days and 15 days.
  - name: tables that fill, and a certificate that ends
    interval: 1m
    input_series:
      - {series: 'tidegate_cluster_occupancy_percent{job="tidegate", instance="fw-1"}', values: '93.4x100'}
      - {series: 'tidegate_cluster_occupancy_percent{job="tidegate", instance="fw-2"}', values: '93.1x100'}
      - {series: 'tidegate_cluster_occupancy_percent{job="tidegate-b", instance="fw-9"}', values: '80x100'}
      - {series: 'tidegate_certificate_expiry_timestamp_seconds{instance="fw-1"}', values: '1123200x100'}
      - {series: 'tidegate_certificate_expiry_timestamp_seconds{instance="fw-2"}', values: '1296000x100'}
    alert_rule_test:
      - eval_time: 15m
        alertname: TidegateTableFills
        exp_alerts:
          - exp_labels: {severity: warning, job: tidegate}
            exp_annotations:
              summary: The session tables are 93 % full
              description: From 98 % on new sessions are refused. See docs/operating/alerts.md#tidegatetablefills
      - {eval_time: 30m, alertname: TidegateCertificateExpires}
      - eval_time: 80m
        alertname: TidegateCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, instance: fw-1}
            exp_annotations:
              summary: "fw-1: the certificate ends in 12d 22h 40m 0s"
              description: It was not renewed. See docs/operating/alerts.md#tidegatecertificateexpires

  - name: a revocation list that is missing, and one that is good
    interval: 1m
    input_series:
      - {series: 'tidegate_gateway_crl_expiry_timestamp_seconds{job="tidegate", instance="fw-1", group="staff"}', values: '0x100'}
      - {series: 'tidegate_gateway_crl_expiry_timestamp_seconds{job="tidegate", instance="fw-2", group="staff"}', values: '0x100'}
      - {series: 'tidegate_gateway_crl_expiry_timestamp_seconds{job="tidegate", instance="fw-1", group="robots"}', values: '86400x100'}
    alert_rule_test:
      - {eval_time: 30m, alertname: TidegateRevocationListStale}
      - eval_time: 80m
        alertname: TidegateRevocationListStale
        exp_alerts:
          - exp_labels: {severity: warning, job: tidegate, group: staff}
            exp_annotations:
              summary: "tidegate: a revocation list of group staff is missing or has expired"
              description: Revoked clients may get in. See docs/operating/alerts.md#tidegaterevocationliststale

  # fw-1 tries five ports for each that it draws, fw-2 three.
  - name: outside ports that run out
    interval: 1m
    input_series:
      - {series: 'tidegate_nat_draws_total{instance="fw-1"}', values: '0+60x30'}
      - {series: 'tidegate_nat_tries_total{instance="fw-1"}', values: '0+300x30'}
      - {series: 'tidegate_nat_draws_total{instance="fw-2"}', values: '0+60x30'}
      - {series: 'tidegate_nat_tries_total{instance="fw-2"}', values: '0+180x30'}
    alert_rule_test:
      - eval_time: 20m
        alertname: TidegateNatPortsLow
        exp_alerts:
          - exp_labels: {severity: warning, instance: fw-1}
            exp_annotations:
              summary: fw-1 runs out of ports for translated connections
              description: New connections will fail. See docs/operating/alerts.md#tidegatenatportslow

  # Time begins at 0 here. The first cluster was proven 93 days before that, the second one when it began; the third is a node
  # alone.
  - name: drills that nobody runs
    interval: 4m
    input_series:
      - {series: 'tidegate_drill_last_passed_timestamp_seconds{job="tidegate", instance="fw-1"}', values: '-8035200x400'}
      - {series: 'tidegate_cluster_members{job="tidegate", instance="fw-1"}', values: '3x400'}
      - {series: 'tidegate_drill_last_passed_timestamp_seconds{job="tidegate-b", instance="fw-8"}', values: '-8035200x400'}
      - {series: 'tidegate_drill_last_passed_timestamp_seconds{job="tidegate-b", instance="fw-9"}', values: '0x400'}
      - {series: 'tidegate_cluster_members{job="tidegate-b", instance="fw-9"}', values: '3x400'}
      - {series: 'tidegate_drill_last_passed_timestamp_seconds{job="tidegate-c", instance="fw-7"}', values: '-8035200x400'}
    alert_rule_test:
      - {eval_time: 20h, alertname: TidegateNotProven}
      - eval_time: 25h
        alertname: TidegateNotProven
        exp_alerts:
          - exp_labels: {severity: warning, job: tidegate}
            exp_annotations:
              summary: "tidegate: no drill has passed for 90 days"
              description: Nobody knows whether a failover would work. See docs/operating/alerts.md#tidegatenotproven

  # In one cluster a standby has had no default route for a while; in the other one a node was started again.
  - name: a node whose failure would cut people off
    interval: 15s
    input_series:
      - {series: 'tidegate_failover_ready{job="tidegate", instance="fw-1"}', values: '0x40'}
      - {series: 'tidegate_failover_ready{job="tidegate", instance="fw-2"}', values: '1x40'}
      - {series: 'tidegate_failover_ready{job="tidegate-b", instance="fw-8"}', values: '1 0x4 1x35'}
    alert_rule_test:
      - eval_time: 6m
        alertname: TidegateNoFailover
        exp_alerts:
          - exp_labels: {severity: warning, job: tidegate}
            exp_annotations:
              summary: "tidegate: one more failure would cut people off"
              description: "`tidegate cluster impact` says which, and why. See docs/operating/alerts.md#tidegatenofailover"
