//! Classifies the `set` keys of system tables by their effect on traffic, in the notation of `keys`.
//!
//! The first list of each schema contains the settings that are converted, and those that cannot affect a
//! verdict: link and address configuration, routing, hardware offload, logging, logins, the GUI, and
//! services that the FortiGate itself provides.

use super::keys::KeySchema;

pub(super) static INTERFACE_SCHEMA: KeySchema = KeySchema::new(
    "allowaccess secondary-IP secondaryip ipv6 security-* src-check ipmac dedicated-to trust-ip* \
     scan-botnet-connections drop-overlapped-fragment \
     name vdom type mode status ip management-ip remote-ip ipunnumbered interface member alias role external \
     internal vlanid vlan-protocol macaddr virtual-mac subst substitute-dst-mac speed mediatype mtu* trunk \
     aggregate* redundant-interface algorithm sw-algorithm lacp-* min-links* link-up-delay system-id* stp* \
     priority* distance weight defaultgw gwdetect detect* ping-serv-status ha-priority fail-* bfd* vrrp* \
     preserve-session-route spillover-threshold ingress-spillover-threshold reachable-time \
     dhcp-* client-options dns-server-* wins-ip ip-managed-by-fortiipam managed-subnetwork-size \
     username password auth-type pppoe-* pptp-* l2tp-* lcp-* idle-timeout disc-retry-timeout \
     padt-retry-timeout service-name ac-name eap-* wifi-* atm-protocol gateway-address mux-type phy-mode \
     vci vpi vectoring retransmission tc-mode pvc-* sfp-dsl* annex profiles poe* \
     arpforward ndiscforward vlanforward icmp-* ident-accept explicit-* proxy-captive-portal captive-portal \
     auth-cert auth-portal-addr replacemsg-override-group ike-saml-server \
     netflow-* sflow-sampler sample-* polling-interval snmp-index devindex vindex cli-conn-status \
     estimated-* measured-* bandwidth-measure-time monitor-bandwidth lldp-* default-purdue-level \
     device-identification* device-user-identification device-netscan exclude-signatures \
     fortilink* switch switch-controller-* swc-* managed-device fortiheartbeat ap-discover telemetry-discover \
     auto-auth-extension-device broadcast-forticlient-discovery listen-forticlient-registration \
     ring-rx ring-tx forward-error-correction interconnect-profile np-qos-profile npu-fastpath fp-disable \
     egress-queues egress-cos ingress-cos port-mirroring mirroring-* disconnect-threshold \
     endpoint-compliance=disable ips-sniffer-mode=disable gi-gk=disable forward-domain=0 \
     tcp-mss=0 drop-fragment=disable vrf=0 inbandwidth=0 outbandwidth=0 wccp=disable \
     broadcast-forward=disable netbios-forward=disable l2forward=disable",
    "tcp-mss drop-fragment fp-anomaly* vrf inbandwidth outbandwidth egress-shaping-profile \
     ingress-shaping-profile wccp broadcast-forward netbios-forward l2forward",
);

pub(super) static INTERFACE_IPV6_SCHEMA: KeySchema = KeySchema::new(
    "ip6-* dhcp6-* nd-* vrrp* vrip6* autoconf unique-autoconf-addr interface-identifier client-options \
     icmp6-send-redirect ra-send-mtu cli-conn6-status",
    "",
);

pub(super) static SECONDARY_ADDRESS_SCHEMA: KeySchema =
    KeySchema::new("ip allowaccess secip-relay-ip gwdetect detect* ha-priority ping-serv-status", "");

pub(super) static VDOM_SETTINGS_SCHEMA: KeySchema = KeySchema::new(
    "strict-src-check block-land-attack status=enable consolidated-firewall-mode=disable \
     gui-* vdom-type location-id lan-extension-controller-addr manageip* gateway* ip ip6 device bfd* \
     dhcp* lldp-* ike-* vpn-stats-* v4-ecmp-mode ecmp-max-paths allow-subnet-overlap allow-linkdown-path \
     link-down-access intree-ses-best-route auxiliary-session mac-ttl prp-trailer-action \
     firewall-session-dirty fqdn-session-check ext-resource-session-check dyn-addr-session-check \
     ses-denied-* fw-session-hairpin snat-hairpin-traffic deny-tcp-with-icmp detect-unknown-esp \
     nat46-* nat64-* multicast-forward multicast-ttl-notchange wccp-cache-engine http-external-dest \
     sip-* sccp-port h323-direct-model default-voip-alg-mode gtp-* pfcp-* inspection-mode ssl-ssh-profile \
     utf8-spam-tagging email-portal-check-dns discovered-device-timeout compliance-check \
     default-app-port-as-service default-policy-expiry-days internet-service-* policy-offload-level \
     application-bandwidth-tracking per-ip-bandwidth \
     central-nat=disable ngfw-mode=profile-based opmode=nat asymroute=disable asymroute-icmp=disable \
     asymroute6=disable asymroute6-icmp=disable tcp-session-without-syn=disable \
     sctp-session-without-init=disable implicit-allow-dns=disable multicast-skip-policy=disable",
    "central-nat ngfw-mode opmode asymroute* tcp-session-without-syn sctp-session-without-init \
     implicit-allow-dns multicast-skip-policy",
);

pub(super) static GLOBAL_SETTINGS_SCHEMA: KeySchema = KeySchema::new(
    "admin* hostname alias language timezone dst gui-* management-* vdom-* long-vdom-name edit-vdom-prompt \
     auth-* policy-auth-concurrent remoteauthtimeout ldapconntimeout radius-port multi-factor-authentication \
     two-factor-* login-timestamp pre-login-banner post-login-banner user-* per-user-* scim-* rest-api-* \
     ssh-* ssl* tls-* strong-crypto dh-params clt-cert-req cert-chain-max csr-ca-attribute \
     private-data-encryption ipsec-* vpn-* quic-* proxy-* wad-* av-* ips-* url-filter-* scanunit-count \
     dnsproxy-worker-count httpd-max-worker-count virtual-server-* max-* memory-* cpu-* irq-* log-* miglog* \
     syslog-* faz-* cli-audit-log sys-perf-log-interval sflowd-* ha-affinity bfd-affinity cmdbsvr-affinity \
     router-affinity cfg-* batch-cmdb revision-* reboot-* daily-restart restart-time upgrade-report ssd-* \
     autorun-log-fsck tftp refresh interval failtime special-file-23-support purdue-level \
     forti* fds-* fgd-* cloud-communication security-rating-* compliance-check* endpoint-control-* \
     internet-service-* application-bandwidth-tracking device-* telemetry-* speedtest* \
     wireless-* wifi-* wimax-* switch-controller* virtual-switch-vlan extender-* auto-auth-extension-device \
     split-port* internal-switch-* single-vdom-npuvlink npu-* early-tcp-npu-session delay-tcp-npu-session \
     fec-port lldp-* dhcp-* arp-max-entry ndp-max-entry br-fdb-max-entry igmp-state-limit vip-arp-range \
     ip-conflict-detection ip-src-port-range ip-fragment-* ipv6-* interface-subnet-usage \
     traffic-priority* send-pmtu-icmp pmtu-discovery honor-df tcp-option snat-route-change \
     reset-sessionless-tcp allow-traffic-redirect strict-dirty-session-check block-session-timer \
     multicast-forward mc-ttl-notchange tp-mc-skip-policy=disable asymroute=disable \
     default-service-source-port=1-65535 anti-replay=strict check-protocol-header=loose \
     check-reset-range=disable tcp-halfclose-timer tcp-halfopen-timer tcp-timewait-timer=1 \
     tcp-rst-timer=5 udp-idle-timer",
    "",
);

/// A local-in policy that denies is assumed to apply whatever its addresses and schedule.
pub(super) static LOCAL_IN_SCHEMA: KeySchema = KeySchema::new(
    "name status action intf srcaddr srcaddr-negate dstaddr dstaddr-negate service service-negate schedule \
     internet-service-src* internet-service6-src* ha-mgmt-intf-only logtraffic auto-asic-offload \
     virtual-patch=disable",
    "virtual-patch",
);

/// Apart from the trusted hosts, these settings apply to a login, after the connection has been accepted.
pub(super) static ADMIN_SCHEMA: KeySchema = KeySchema::new(
    "trusthost* ip6-trusthost* vdom accprofile* wildcard remote-* peer-* password* old-password ssh-* \
     force-password-change two-factor* fortitoken email-to sms-* guest-* schedule vdom-override radius-* \
     allow-remove-admin-session gui-* dashboard* history* login-time hidden",
    "",
);

pub(super) static SNMP_SCHEMA: KeySchema = KeySchema::new(
    "name status hosts hosts6 query-v1-status query-v2c-status queries query-v1-port=161 query-v2c-port=161 \
     query-port=161 ha-direct=disable trap-* notify-hosts* events mib-view vdoms security-level auth-* priv-* \
     ip ipv6 host-type source-ip* interface interface-select-method vrf-select",
    "",
);

pub(super) static DOS_POLICY_SCHEMA: KeySchema =
    KeySchema::new("name status interface srcaddr dstaddr service anomaly client-reputation", "");

pub(super) static DOS_ANOMALY_SCHEMA: KeySchema = KeySchema::new(
    "status log action threshold threshold(default) quarantine=none quarantine-* synproxy-*",
    "",
);

pub(super) static PER_IP_SHAPER_SCHEMA: KeySchema = KeySchema::new(
    "max-concurrent-session max-concurrent-tcp-session=0 max-concurrent-udp-session=0 max-bandwidth=0 \
     bandwidth-unit diffserv-forward=disable diffserv-reverse=disable diffservcode-*",
    "",
);
