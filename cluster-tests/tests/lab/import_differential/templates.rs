//! The fragments from which rules are generated.
//!
//! A word such as `$PORT` is replaced with a random value. In an iptables template, `|` marks a position at
//! which other options of the rule, including the target, may be inserted.

/// The templates of one ruleset format.
pub(super) struct Syntax {
    /// A rule has at most one template from each group, with the group's probability in percent.
    pub(super) match_groups: &'static [(u32, &'static [&'static str])],
    pub(super) egress_matches: &'static [&'static str],
    pub(super) verdicts: &'static [&'static str],
    /// The verdicts of a chain at the prerouting hook, which cannot reject.
    pub(super) prerouting_verdicts: &'static [&'static str],
    pub(super) jumps: &'static [&'static str],
    pub(super) negation: &'static str,
    pub(super) accept_established: &'static str,
}

// Rate limits are far above the test's packet count, and no rule fills a set that another rule matches. The
// import reports those features as missing, so the kernel may legitimately drop more than the policy.

pub(super) const IPTABLES: Syntax = Syntax {
    match_groups: &[
        (35, &["$NOT -i $INTERFACE", "$NOT --in-interface $INTERFACE", "$NOT -i eth+"]),
        (
            35,
            &[
                "$NOT -s $PREFIX",
                "$NOT --source $HOST",
                "--src $HOST,$HOST",
                "-m iprange | $NOT --src-range $RANGE",
                "-m set $NOT --match-set $SET src",
            ],
        ),
        (
            30,
            &[
                "$NOT -d $PREFIX",
                "$NOT --destination $HOST",
                "--dst $ROUTER",
                "-m addrtype | $NOT --dst-type LOCAL",
                "-m set $NOT --match-set $SET dst",
            ],
        ),
        (
            70,
            &[
                "-p $L4 | $NOT --dport $PORT",
                "-p $L4 | --destination-port $PORT",
                "-p tcp | -m tcp | $NOT --dport $LOW:$HIGH",
                "-p $L4 | $NOT --sport $LOW:$HIGH | --dport $PORT",
                "-p $L4 | -m multiport | $NOT --dports $LOW,$HIGH",
                "-p $L4 | -m multiport | $NOT --ports $LOW,$HIGH",
                "-p tcp | $NOT --syn",
                "-p $ICMP | $NOT --$ICMP-type echo-request",
                "$NOT --protocol $L4",
                "$NOT -p 253",
            ],
        ),
        (15, &["-m conntrack | $NOT --ctstate NEW", "-m state | --state INVALID,ESTABLISHED"]),
        (
            20,
            &[
                "-m limit --limit 10000/sec --limit-burst 10000",
                "-m recent --set --name seen",
                "-m recent --update --seconds 60 --hitcount 5 --name unused",
                "-m comment --comment \"not -j DROP\"",
            ],
        ),
        (
            10,
            &[
                "-m $TTL | --$TTL-lt 32",
                "-m length | $NOT --length 200:1500",
                "-m mark | $NOT --mark 1",
                "-m mac | $NOT --mac-source 02:00:00:00:ff:ff",
            ],
        ),
    ],
    egress_matches: &["$NOT -o $INTERFACE", "$NOT --out-interface $INTERFACE"],
    verdicts: &[
        "-j ACCEPT",
        "-j ACCEPT",
        "-j ACCEPT",
        "--jump ACCEPT",
        "-j DROP",
        "-j DROP",
        "-j REJECT",
        "-j RETURN",
        "-j LOG | --log-prefix test",
    ],
    prerouting_verdicts: &["-j ACCEPT", "-j DROP", "-j MARK --set-mark 1"],
    jumps: &["-j", "-j", "-g"],
    negation: "!",
    accept_established: "-m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT",
};

pub(super) const NFTABLES: Syntax = Syntax {
    match_groups: &[
        (
            35,
            &[
                "iifname $NOT $INTERFACE",
                "iif $NOT $INTERFACE",
                "iifname $NOT { $INTERFACE, $INTERFACE }",
                "iifname $NOT \"eth*\"",
            ],
        ),
        (
            35,
            &[
                "$IP saddr $NOT $PREFIX",
                "$IP saddr $NOT { $HOST, $HOST }",
                "$IP saddr $NOT $RANGE",
                "$IP saddr $NOT @$SET",
                "meta nfproto $FAMILY",
            ],
        ),
        (
            30,
            &[
                "$IP daddr $NOT $PREFIX",
                "$IP daddr $NOT $HOST",
                "$IP daddr $ROUTER",
                "$IP daddr $NOT @$SET",
                "fib daddr type $NOT local",
            ],
        ),
        (
            70,
            &[
                "$L4 dport $NOT $PORT",
                "$L4 dport $NOT { $LOW, $HIGH }",
                "$L4 sport $NOT $LOW-$HIGH",
                "$L4 dport < $PORT",
                "$L4 dport >= $PORT",
                "meta l4proto { tcp, udp } th dport $NOT $PORT",
                "$IP saddr . $L4 dport { $HOST . $LOW, $HOST . $HIGH }",
                "tcp flags & (syn | ack) == syn",
                "$ICMP type $NOT echo-request",
                "meta l4proto $NOT $L4",
                "meta l4proto $NOT 253",
            ],
        ),
        (15, &["ct state $NOT new", "ct state { invalid, established }"]),
        (20, &["limit rate 10000/second burst 10000 packets", "counter", "log prefix \"test\""]),
        (
            10,
            &[
                "$IP $HOPS < 32",
                "meta length $NOT 200-1500",
                "meta mark $NOT 1",
                "ether saddr $NOT 02:00:00:00:ff:ff",
            ],
        ),
    ],
    egress_matches: &["oifname $NOT $INTERFACE", "oif $NOT $INTERFACE"],
    verdicts: &[
        "accept",
        "accept",
        "accept",
        "accept",
        "drop",
        "drop",
        "reject",
        "return",
        "iifname vmap { eth0 : drop, eth1 : accept }",
        "$IP daddr vmap { $PREFIX : accept }",
    ],
    prerouting_verdicts: &["accept", "drop", "meta mark set 1"],
    jumps: &["jump", "jump", "goto"],
    negation: "!=",
    accept_established: "ct state established,related accept",
};
