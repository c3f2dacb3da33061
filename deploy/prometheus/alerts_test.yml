# Tests each alert with series that must fire it and series that must not. `make alerts` runs these tests.
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - name: a node is down, and another misses one scrape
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
              summary: fw-1 is unreachable
              description: Prometheus cannot scrape this member. A node forwards no traffic while its daemon is down. See docs/operating/alerts.md#tidegatedown

  - name: a lasting critical condition, a brief one, and a limit that an outsider trips
    interval: 15s
    input_series:
      - {series: 'tidegate_condition{instance="fw-1", code="undefined_zone", severity="critical"}', values: '1x20'}
      - {series: 'tidegate_condition{instance="fw-2", code="no_active_node", severity="critical"}', values: '1 stale'}
      - {series: 'tidegate_condition{instance="fw-2", code="limit_refuses_flows", severity="warning"}', values: '1x20'}
    alert_rule_test:
      - eval_time: 2m
        alertname: TidegateCriticalCondition
        exp_alerts:
          - exp_labels: {severity: critical, instance: fw-1, code: undefined_zone}
            exp_annotations:
              summary: fw-1 reports undefined_zone
              description: "`tidegate status` on the node names the cause and the fix. See docs/operating/alerts.md#tidegatecriticalcondition"

  - name: either fail-closed protection is missing; a witness has neither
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
              summary: "fw-1: traffic may bypass the firewall"
              description: Kernel forwarding is enabled or the XDP program is missing. See docs/operating/alerts.md#tidegatenotfailclosed
          - exp_labels: {severity: critical, instance: fw-2}
            exp_annotations:
              summary: "fw-2: traffic may bypass the firewall"
              description: Kernel forwarding is enabled or the XDP program is missing. See docs/operating/alerts.md#tidegatenotfailclosed

  # Group 1 switches over normally, group 2 has no active node and group 3 has two.
  # The other cluster also has a group 1.
  - name: groups with zero, one and two active nodes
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
              summary: No node is active for redundancy group 2
              description: Hosts that use the group's virtual addresses have no gateway. See docs/operating/alerts.md#tidegateaddressunanswered
      - eval_time: 2m
        alertname: TidegateAddressAnsweredTwice
        exp_alerts:
          - exp_labels: {severity: critical, job: tidegate, group: 3}
            exp_annotations:
              summary: 2 nodes are active for redundancy group 3
              description: Split brain. The nodes are not receiving each other's heartbeats. See docs/operating/alerts.md#tidegateaddressansweredtwice

  - name: only current session refusals fire the alert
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
              summary: fw-1 is refusing new sessions
              description: The session table is full, so new connections fail. See docs/operating/alerts.md#tidegatesessionsrefused

  # 10.0.0.7 pauses now and then, and 10.0.0.8 is refused only briefly. The episodes on fw-2 end after 4 minutes.
  - name: lasting refusals and SYN floods name their address
    interval: 15s
    input_series:
      - {series: 'tidegate_limit_episode_flows{instance="fw-1", kind="source_share", action="refused", address="10.0.0.7", zone="lan"}', values: '5 9 stale 5 9 stale 5 9 stale 5 9 stale 5+5x30'}
      - {series: 'tidegate_limit_episode_flows{instance="fw-1", kind="source_share", action="refused", address="10.0.0.8", zone="lan"}', values: '_x8 5 9 stale'}
      - {series: 'tidegate_limit_episode_flows{instance="fw-1", kind="sessions_per_source", action="logged", address="10.0.0.9", zone="lan", limit="office"}', values: '5+5x40'}
      - {series: 'tidegate_limit_episode_flows{instance="fw-1", kind="table_full", action="refused"}', values: '5+5x40'}
      - {series: 'tidegate_limit_episode_flows{instance="fw-2", kind="sessions_per_destination", action="refused", address="10.1.0.2", zone="wan", limit="public"}', values: '5+5x15 stale'}
      - {series: 'tidegate_limit_episode_flows{instance="fw-2", kind="new_per_source", action="refused"}', values: '5+5x15 stale'}
      - {series: 'tidegate_limit_episode_flows{instance="fw-2", kind="syn_flood", action="challenged", address="10.1.0.3", zone="wan", limit="public"}', values: '5+5x15 stale'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TidegateLimitReached}
      - eval_time: 3m
        alertname: TidegateLimitReached
        exp_alerts:
          - &refused_source
            exp_labels: {severity: warning, instance: fw-1, kind: source_share, action: refused, address: 10.0.0.7, zone: lan}
            exp_annotations:
              summary: fw-1 is refusing new sessions of 10.0.0.7 (source_share)
              description: Run `tidegate status` on the node to see the count and the next step. See docs/operating/alerts.md#tidegatelimitreached
          - exp_labels: {severity: warning, instance: fw-2, kind: sessions_per_destination, action: refused, address: 10.1.0.2, zone: wan, limit: public}
            exp_annotations:
              summary: fw-2 is refusing new sessions of 10.1.0.2 (sessions_per_destination, limit public)
              description: Run `tidegate status` on the node to see the count and the next step. See docs/operating/alerts.md#tidegatelimitreached
          - exp_labels: {severity: warning, instance: fw-2, kind: new_per_source, action: refused}
            exp_annotations:
              summary: fw-2 is refusing new sessions of several addresses (new_per_source)
              description: Run `tidegate status` on the node to see the count and the next step. See docs/operating/alerts.md#tidegatelimitreached
      - {eval_time: 6m, alertname: TidegateLimitReached, exp_alerts: [*refused_source]}
      - eval_time: 3m
        alertname: TidegateSynFlood
        exp_alerts:
          - exp_labels: {severity: warning, instance: fw-2, kind: syn_flood, action: challenged, address: 10.1.0.3, zone: wan, limit: public}
            exp_annotations:
              summary: "fw-2: SYN flood against 10.1.0.3"
              description: The node challenges SYNs, so clients that answer can still connect. See docs/operating/alerts.md#tidegatesynflood
      - {eval_time: 6m, alertname: TidegateSynFlood}

  # fw-1 has just started and completes its resync; fw-2 never does.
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
              summary: fw-2 is not in sync
              description: The node is missing sessions, so a failover to it would break connections. See docs/operating/alerts.md#tidegatenotinsync

  - name: a degraded node without quorum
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
              summary: fw-1 has no quorum
              description: The member cannot reach a majority of the cluster, so policy changes are refused. See docs/operating/alerts.md#tidegatenoquorum
      - eval_time: 6m
        alertname: TidegateDegraded
        exp_alerts:
          - exp_labels: {severity: warning, instance: fw-1}
            exp_annotations:
              summary: "fw-1 is degraded (problems: 2)"
              description: "Run `tidegate status` on the node to list the problems. See docs/operating/alerts.md#tidegatedegraded"

  - name: a restart loop, and a single restart for an upgrade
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
              summary: fw-1 has restarted 3 times in the last hour
              description: The daemon may be crashing or hanging. See docs/operating/alerts.md#tidegaterestarts

  # The test starts at Unix time 0, so the certificates expire in 13 and 15 days.
  - name: nearly full tables and an expiring certificate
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
              description: By default, new sessions are refused at 98 %. See docs/operating/alerts.md#tidegatetablefills
      - {eval_time: 30m, alertname: TidegateCertificateExpires}
      - eval_time: 80m
        alertname: TidegateCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, instance: fw-1}
            exp_annotations:
              summary: "fw-1: the node certificate expires in 12d 22h 40m 0s"
              description: The certificate was not renewed automatically. See docs/operating/alerts.md#tidegatecertificateexpires

  - name: one missing and one valid revocation list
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
              summary: "tidegate: a revocation list of auth group staff is missing or has expired"
              description: Clients with revoked certificates may be able to connect. See docs/operating/alerts.md#tidegaterevocationliststale

  - name: one list with stale host names and one without
    interval: 1m
    input_series:
      - {series: 'tidegate_list_stale_host_names{job="tidegate", instance="fw-1", list="partners"}', values: '2x20'}
      - {series: 'tidegate_list_stale_host_names{job="tidegate", instance="fw-2", list="partners"}', values: '2x20'}
      - {series: 'tidegate_list_stale_host_names{job="tidegate", instance="fw-1", list="mirrors"}', values: '0x20'}
    alert_rule_test:
      - {eval_time: 3m, alertname: TidegateHostNamesStale}
      - eval_time: 10m
        alertname: TidegateHostNamesStale
        exp_alerts:
          - exp_labels: {severity: warning, job: tidegate, list: partners}
            exp_annotations:
              summary: "tidegate: address list partners has stale host names (names: 2)"
              description: Rules may match outdated addresses. See docs/operating/alerts.md#tidegatehostnamesstale

  - name: a feed has stopped
    interval: 1m
    input_series:
      - {series: 'tidegate_list_outdated{job="tidegate", instance="fw-1", list="scanners"}', values: '1x20'}
      - {series: 'tidegate_list_outdated{job="tidegate", instance="fw-1", list="countries"}', values: '0x20'}
    alert_rule_test:
      - eval_time: 10m
        alertname: TidegateListOutdated
        exp_alerts:
          - exp_labels: {severity: warning, job: tidegate, list: scanners}
            exp_annotations:
              summary: "tidegate: address list scanners has stopped updating"
              description: Rules may match outdated addresses. See docs/operating/alerts.md#tidegatelistoutdated

  # fw-1 tries five ports per allocation, and fw-2 tries three.
  - name: NAT ports are running out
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
              summary: fw-1 is running out of NAT ports
              description: New connections that need NAT will fail when no port is left. See docs/operating/alerts.md#tidegatenatportslow

  # The test starts at Unix time 0. The first cluster last passed a drill 93 days earlier, and the second at
  # time 0. The third job is a standalone node.
  - name: no recent drill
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
              summary: "tidegate: no drill has passed in the last 90 days"
              description: Failover has not been tested recently. See docs/operating/alerts.md#tidegatenotproven

  # In one cluster, the standby has had no default route for some time. In the other, a node restarted.
  - name: a cluster without redundancy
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
              summary: "tidegate: no redundancy"
              description: "The loss of one node could interrupt traffic. `tidegate cluster impact` shows which node, and why. See docs/operating/alerts.md#tidegatenofailover"

  - name: a dead backup line
    interval: 1m
    input_series:
      - {series: 'tidegate_uplink_up{instance="fw-1", uplink="fibre", family="IPv4"}', values: '1x5'}
      - {series: 'tidegate_uplink_up{instance="fw-1", uplink="cable", family="IPv4"}', values: '0x5'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TidegateUplinkDown}
      - eval_time: 4m
        alertname: TidegateUplinkDown
        exp_alerts:
          - exp_labels: {severity: warning, instance: fw-1, uplink: cable, family: IPv4}
            exp_annotations:
              summary: "fw-1: uplink cable (IPv4) is down"
              description: The node cannot reach the Internet through this provider. See docs/operating/alerts.md#tidegateuplinkdown

  # The queue of fw-1 overflowed once. fw-2 faces a scan, and discards only denials.
  - name: lost records of sessions
    interval: 1m
    input_series:
      - {series: 'tidegate_condition{instance="fw-1", code="log_records_lost", severity="note"}', values: '1x10 stale'}
      - {series: 'tidegate_condition{instance="fw-2", code="standalone", severity="note"}', values: '1x15'}
      - {series: 'tidegate_log_records_total{instance="fw-2", target="stderr", result="left_out"}', values: '0+9000x15'}
    alert_rule_test:
      - eval_time: 2m
        alertname: TidegateLogRecordsLost
        exp_alerts:
          - exp_labels: {severity: warning, instance: fw-1, code: log_records_lost}
            exp_annotations:
              summary: fw-1 has discarded records of sessions
              description: The session log is incomplete. See docs/operating/alerts.md#tidegatelogrecordslost
      - {eval_time: 12m, alertname: TidegateLogRecordsLost}
