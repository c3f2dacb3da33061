# Prometheus alert rules. docs/operating/alerts.md is generated from them and from their `##` comments.
# `critical`: traffic is being lost or may bypass the firewall. `warning`: traffic flows, but is at risk.
# Give each cluster its own job, with a name that starts with `tidegate`. `make alerts` checks this file.
groups:
  - name: tidegate
    rules:
      - alert: TidegateDown
        ## Run `systemctl status tidegate` on the member (`tidegate-witness` on a witness). If the service
        ## has failed, see [The daemon does not start](troubleshooting.md#the-daemon-does-not-start). If it
        ## is running, test the endpoint from the Prometheus host with `curl http://ADDRESS:9477/livez`.
        expr: up{job=~"tidegate.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is unreachable"
          description: "Prometheus cannot scrape this member. A node forwards no traffic while its daemon is down. See docs/operating/alerts.md#tidegatedown"

      - alert: TidegateNotFailClosed
        ## `tidegate status` names the sysctl, or the foreign XDP program and a command to detach it. The
        ## daemon then reattaches its own program. To find what sets a sysctl, run `grep -r forward
        ## /etc/sysctl.d /etc/sysctl.conf`.
        expr: tidegate_wall_kernel_forwarding_off == 0 or tidegate_wall_xdp_program_attached == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: traffic may bypass the firewall"
          description: "Kernel forwarding is enabled or the XDP program is missing. See docs/operating/alerts.md#tidegatenotfailclosed"

      - alert: TidegateAddressUnanswered
        ## See [No node is active](troubleshooting.md#no-node-is-active).
        expr: sum by (job, group) (tidegate_group_held) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node is active for redundancy group {{ $labels.group }}"
          description: "Hosts that use the group's virtual addresses have no gateway. See docs/operating/alerts.md#tidegateaddressunanswered"

      - alert: TidegateAddressAnsweredTwice
        ## Restore connectivity on UDP ports 7400 and 7401, and one node releases the addresses. See [Both
        ## nodes are active](troubleshooting.md#both-nodes-are-active).
        expr: sum by (job, group) (tidegate_group_held) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} nodes are active for redundancy group {{ $labels.group }}"
          description: "Split brain. The nodes are not receiving each other's heartbeats. See docs/operating/alerts.md#tidegateaddressansweredtwice"

      - alert: TidegateCriticalCondition
        ## The label `code` names the [condition](../reference/conditions.md).
        expr: tidegate_condition{severity="critical"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reports {{ $labels.code }}"
          description: "`tidegate status` on the node names the cause and the fix. See docs/operating/alerts.md#tidegatecriticalcondition"

      - alert: TidegateSessionsRefused
        ## Existing connections continue. See [What to do when a table is
        ## full](full-tables.md#what-to-do-when-a-table-is-full).
        expr: sum by (job, instance) (increase(tidegate_sessions_failed_total[5m])) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is refusing new sessions"
          description: "The session table is full, so new connections fail. See docs/operating/alerts.md#tidegatesessionsrefused"

      # A series exists only until 10 s after its last flow, so `max_over_time` bridges short pauses. The address
      # is empty if too many addresses reach the limit. TidegateSessionsRefused covers a full table.
      - alert: TidegateLimitReached
        ## The node keeps refusing sessions from or to one address. [Block](lists.md#block-an-address) an
        ## unwanted source. For legitimate traffic, read the label `kind`: `source_share` and
        ## `destination_share` need a larger `table.capacity`, `nat_port_share` and `nat_ports_exhausted`
        ## need [more NAT ports](nat.md#port-capacity-and-timeouts), and the others need a higher
        ## [limit](full-tables.md#named-limits).
        expr: max_over_time(tidegate_limit_episode_flows{action="refused", kind!~"table_.*"}[1m]) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is refusing new sessions of {{ or $labels.address \"several addresses\" }} ({{ $labels.kind }}{{ with $labels.limit }}, limit {{ . }}{{ end }})"
          description: "Run `tidegate status` on the node to see the count and the next step. See docs/operating/alerts.md#tidegatelimitreached"

      - alert: TidegateSynFlood
        ## Do not block the sources, because their addresses are probably forged. Compare
        ## `tidegate_syn_challenges_answered_total` with the drops counted as `syn_challenged`. If most
        ## challenges are answered, the clients are real: check that the server accepts connections, and
        ## raise `syn_flood` if it does.
        expr: max_over_time(tidegate_limit_episode_flows{action="challenged"}[1m]) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: SYN flood against {{ or $labels.address \"several addresses\" }}"
          description: "The node challenges SYNs, so clients that answer can still connect. See docs/operating/alerts.md#tidegatesynflood"

      - alert: TidegateUplinkDown
        ## `tidegate status` gives the reason. If the provider works, check that the node's own address can
        ## ping the [targets](two-uplinks.md#health-checks).
        expr: tidegate_uplink_up == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: uplink {{ $labels.uplink }} ({{ $labels.family }}) is down"
          description: "The node cannot reach the Internet through this provider. See docs/operating/alerts.md#tidegateuplinkdown"

      - alert: TidegateNotInSync
        ## See [A node is not in sync](troubleshooting.md#a-node-is-not-in-sync).
        expr: tidegate_sync_in_sync == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not in sync"
          description: "The node is missing sessions, so a failover to it would break connections. See docs/operating/alerts.md#tidegatenotinsync"

      - alert: TidegateNoQuorum
        ## Forwarding continues with the last committed policy. See [The cluster has no
        ## quorum](troubleshooting.md#the-cluster-has-no-quorum).
        expr: tidegate_cluster_quorum == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no quorum"
          description: "The member cannot reach a majority of the cluster, so policy changes are refused. See docs/operating/alerts.md#tidegatenoquorum"

      - alert: TidegateDegraded
        ## This alert also covers the [conditions](../reference/conditions.md) that have no alert of their
        ## own.
        expr: tidegate_degraded > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is degraded (problems: {{ $value }})"
          description: "Run `tidegate status` on the node to list the problems. See docs/operating/alerts.md#tidegatedegraded"

      - alert: TidegateNoFailover
        ## See [The cluster is not redundant](troubleshooting.md#the-cluster-is-not-redundant).
        expr: min by (job) (tidegate_failover_ready) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: no redundancy"
          description: "The loss of one node could interrupt traffic. `tidegate cluster impact` shows which node, and why. See docs/operating/alerts.md#tidegatenofailover"

      - alert: TidegateRestarts
        ## The alert fires at the third restart within an hour. Run `journalctl -u tidegate --grep
        ## 'panicked|error' -n 50`, and report a panic as a bug. `Watchdog timeout` means that a worker hung,
        ## or that the machine stalled for more than a minute. After `oom-kill`, lower `table.capacity` or
        ## add memory. If the restarts continue, run `tidegate node drain`.
        expr: resets(tidegate_uptime_seconds[1h]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in the last hour"
          description: "The daemon may be crashing or hanging. See docs/operating/alerts.md#tidegaterestarts"

      - alert: TidegateTableFills
        ## The tables are more than 90 % full. See [What to do when a table is
        ## full](full-tables.md#what-to-do-when-a-table-is-full).
        expr: max by (job) (tidegate_cluster_occupancy_percent) > 90
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The session tables are {{ $value | printf \"%.0f\" }} % full"
          description: "By default, new sessions are refused at 98 %. See docs/operating/alerts.md#tidegatetablefills"

      # A candidate port is taken with a probability equal to the share of ports in use, so an average of
      # four tries per allocation means that three quarters of the ports are in use.
      - alert: TidegateNatPortsLow
        ## About three quarters of the usable ports are taken. Run `tidegate top --by destination` to see
        ## whether most sessions go to one server, and see [Port
        ## capacity](nat.md#port-capacity-and-timeouts).
        expr: >-
          sum by (job, instance) (rate(tidegate_nat_tries_total[5m]))
          > 4 * sum by (job, instance) (rate(tidegate_nat_draws_total[5m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is running out of NAT ports"
          description: "New connections that need NAT will fail when no port is left. See docs/operating/alerts.md#tidegatenatportslow"

      - alert: TidegateCertificateExpires
        ## It expires within 14 days, after which the member cannot reach the others. `tidegate cluster
        ## status` shows the cause, which is usually a lack of quorum, or of a running node with the CA key.
        ## Fix the cause, then run `tidegate cluster rotate`.
        expr: tidegate_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the node certificate expires in {{ $value | humanizeDuration }}"
          description: "The certificate was not renewed automatically. See docs/operating/alerts.md#tidegatecertificateexpires"

      - alert: TidegateRevocationListStale
        ## A revocation list is missing or has expired. Valid clients can still connect. Run `tidegate
        ## gateway show` to identify the CA, and set `crl` in the `[[auth_group]]` to its latest list.
        expr: min by (job, group) (tidegate_gateway_crl_expiry_timestamp_seconds) < time()
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: a revocation list of auth group {{ $labels.group }} is missing or has expired"
          description: "Clients with revoked certificates may be able to connect. See docs/operating/alerts.md#tidegaterevocationliststale"

      - alert: TidegateHostNamesStale
        ## Run `tidegate list show LIST` on each node for the names and the reason. If all names are stale,
        ## check that the nodes can reach the DNS servers, and that the cluster has quorum.
        expr: max by (job, list) (tidegate_list_stale_host_names) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: address list {{ $labels.list }} has stale host names (names: {{ $value }})"
          description: "Rules may match outdated addresses. See docs/operating/alerts.md#tidegatehostnamesstale"

      - alert: TidegateListOutdated
        ## No [feed](feeds.md) has replaced the list within its `max_age_s`. Run
        ## `journalctl -u tidegate-feed@LIST` on a node for the reason.
        expr: min by (job, list) (tidegate_list_outdated) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: address list {{ $labels.list }} has stopped updating"
          description: "Rules may match outdated addresses. See docs/operating/alerts.md#tidegatelistoutdated"

      - alert: TidegateLogRecordsLost
        ## `tidegate status` on the node names the syslog server or IPFIX collector. Check that it is running, and
        ## raise its `rate_per_s` or log fewer sessions. See [Rate limits and lost
        ## records](logs.md#rate-limits-and-lost-records).
        expr: tidegate_condition{code="log_records_lost"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has discarded records of sessions"
          description: "The session log is incomplete. See docs/operating/alerts.md#tidegatelogrecordslost"

      - alert: TidegateNotProven
        ## No [drill](drills.md) has passed in the last 90 days. Run `tidegate drill run switchover`, which
        ## breaks no connections.
        expr: >-
          max by (job) (tidegate_drill_last_passed_timestamp_seconds) < time() - 90 * 86400
          and on (job) max by (job) (tidegate_cluster_members) > 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: no drill has passed in the last 90 days"
          description: "Failover has not been tested recently. See docs/operating/alerts.md#tidegatenotproven"
