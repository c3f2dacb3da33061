//! Builds the flows and packets of the overload tests, and sends them through an engine.

use super::*;

/// Returns the host's `number`th HTTP connection. Each number has its own source port.
pub(super) fn http_flow(source: &str, destination: &str, number: u16) -> Tuple {
    Tuple {
        src: ip(source),
        dst: ip(destination),
        src_port: 10_000 + number,
        dst_port: 80,
        protocol: proto::TCP,
    }
}

/// Returns the host's `number`th DNS query. Each number has its own source port.
pub(super) fn dns_flow(source: &str, destination: &str, number: u16) -> Tuple {
    Tuple { dst_port: 53, protocol: proto::UDP, ..http_flow(source, destination, number) }
}

/// Returns an HTTP connection from the zone `outside`. Each number has its own source address.
pub(super) fn flood_flow(destination: &str, number: u16) -> Tuple {
    let first_source = if ip(destination).is_v4() { "100.64.0.1" } else { "2001:db8:f::1" };
    let flow = http_flow(first_source, destination, 0);
    Tuple { src: offset_address(flow.src, number), ..flow }
}

pub(super) fn offset_address(address: Addr, offset: u16) -> Addr {
    Addr(address.0 + u128::from(offset))
}

/// Returns the address of a host in the zone `inside`.
pub(super) fn user_address(number: u16) -> String {
    format!("10.2.1.{}", number + 1)
}

/// Returns the flow with the first source port, counting upwards from its own, that belongs to the shard.
pub(super) fn flow_on_shard(shard: &EngineLab, flow: Tuple) -> Tuple {
    let state = &shard.engine.shard_state;
    let is_on_shard = |flow: &Tuple| {
        let hash = state.sessions.hash(&flow.key_and_forward_flag().0);
        shard_for_flow_hash(hash, state.config().shard_count) == state.config().shard_index
    };
    (flow.src_port..u16::MAX).map(|src_port| Tuple { src_port, ..flow }).find(is_on_shard).unwrap()
}

/// Builds an empty TCP segment or UDP datagram that arrives on the interface `port`.
pub(super) fn frame_arriving_on(port: PortId, tuple: &Tuple, flags: u8, seq: u32, ack: u32) -> Vec<u8> {
    let mut l4 = [tuple.src_port.to_be_bytes(), tuple.dst_port.to_be_bytes()].concat();
    let checksum_offset = if tuple.protocol == proto::TCP {
        l4.extend([seq.to_be_bytes(), ack.to_be_bytes()].concat());
        l4.extend([0x50, flags, 0xea, 0x60, 0, 0, 0, 0]);
        16
    } else {
        l4.extend([0, 8, 0, 0]);
        6
    };
    let addresses = match (tuple.src.to_v4(), tuple.dst.to_v4()) {
        (Some(src), Some(dst)) => [src, dst].concat(),
        _ => [tuple.src.0.to_be_bytes(), tuple.dst.0.to_be_bytes()].concat(),
    };
    let pseudo_header_sum = sum_words(&addresses) + u32::from(tuple.protocol) + l4.len() as u32;
    let checksum = match fold_checksum(pseudo_header_sum + sum_words(&l4)) {
        0 if tuple.protocol == proto::UDP => 0xffff,
        checksum => checksum,
    };
    l4[checksum_offset..checksum_offset + 2].copy_from_slice(&checksum.to_be_bytes());

    let mut frame = [port_mac(port).0, gateway_mac(port).0].concat();
    if tuple.src.is_v4() {
        frame.extend([8, 0, 0x45, 0, 0, 20 + l4.len() as u8, 0, 1, 0x40, 0, 64, tuple.protocol, 0, 0]);
        frame.extend(addresses);
        let header_checksum = fold_checksum(sum_words(&frame[14..]));
        frame[24..26].copy_from_slice(&header_checksum.to_be_bytes());
    } else {
        frame.extend([0x86, 0xdd, 0x60, 0, 0, 0, 0, l4.len() as u8, tuple.protocol, 64]);
        frame.extend(addresses);
    }
    frame.extend(l4);
    frame
}

impl EngineLab {
    /// Sends a packet from the interface behind which its source is. Returns the verdict, and the tuple that
    /// the packet then has.
    pub(super) fn send(&mut self, tuple: &Tuple, flags: u8, seq: u32, ack: u32) -> (Verdict, Tuple) {
        let port = interface_of(tuple.src);
        let (verdict, frame) = self.process(port, frame_arriving_on(port, tuple, flags, seq, ack));
        (verdict, parse_output(&frame).tuple)
    }

    /// Sends a packet, and returns true if it is forwarded.
    pub(super) fn forwards(&mut self, tuple: &Tuple, flags: u8, seq: u32, ack: u32) -> bool {
        matches!(self.send(tuple, flags, seq, ack).0, Verdict::Transmit(_))
    }

    /// Sends the flow's SYN or first datagram, and returns the tuple that the server sees.
    pub(super) fn start_flow(&mut self, flow: &Tuple) -> Result<Tuple, DropReason> {
        match self.send(flow, SYN, 1000, 0) {
            (Verdict::Transmit(_), forwarded) => Ok(forwarded),
            (verdict, _) => Err(drop_reason(verdict)),
        }
    }

    /// Sends the server's answer and the client's next packet, which complete a TCP handshake. Returns true if
    /// both are forwarded.
    pub(super) fn complete_flow(&mut self, flow: &Tuple, seen_by_server: &Tuple) -> bool {
        self.forwards(&seen_by_server.reversed(), SYN | ACK, 5000, 1001)
            && self.forwards(flow, ACK, 1001, 5001)
    }

    /// Starts and completes a flow.
    pub(super) fn open_flow(&mut self, flow: &Tuple) -> Result<(), DropReason> {
        let seen_by_server = self.start_flow(flow)?;
        assert!(self.complete_flow(flow, &seen_by_server), "{flow:?}");
        Ok(())
    }

    /// Opens the flows numbered 0, 1, 2 and so on at the same instant, until one is refused. Returns the
    /// number of flows opened, and the drop reason.
    pub(super) fn open_burst(&mut self, flow: impl Fn(u16) -> Tuple) -> (u16, DropReason) {
        self.open_until_refused(0, flow)
    }

    /// Like `open_burst`, but runs the sweep for 10 ms before each flow.
    pub(super) fn open_steadily(&mut self, flow: impl Fn(u16) -> Tuple) -> (u16, DropReason) {
        self.open_until_refused(10, flow)
    }

    fn open_until_refused(&mut self, interval_ms: u64, flow: impl Fn(u16) -> Tuple) -> (u16, DropReason) {
        for number in 0..2_000 {
            self.wait_ms(interval_ms);
            if let Err(reason) = self.open_flow(&flow(number)) {
                return (number, reason);
            }
        }
        panic!("no flow was refused");
    }

    /// Asserts that ten hosts in the zone `inside` can each open a connection and resolve a name.
    pub(super) fn assert_users_are_served(&mut self) {
        for user in (0..10).map(user_address) {
            assert_eq!(self.open_flow(&http_flow(&user, REMOTE_SERVER, 0)), Ok(()), "{user}");
            assert_eq!(self.open_flow(&dns_flow(&user, RESOLVER, 0)), Ok(()), "{user}");
        }
    }

    /// Returns the state of the flow's session, or `None` if it has none.
    pub(super) fn session_state(&self, flow: &Tuple) -> Option<State> {
        self.sessions()
            .iter()
            .find(|session| session.directions[0].tuple == *flow)
            .map(|session| session.state)
    }

    pub(super) fn used_slots(&self) -> u32 {
        self.engine.shard_state.session_count_and_capacity().0
    }

    pub(super) fn clear_all_sessions(&mut self) {
        self.engine.shard_state.clear_sessions_without_resets(
            0,
            u32::MAX,
            &SessionFilter::default(),
            self.now,
        );
    }

    /// Drains the event queue, and returns each reported limit hit with its number of flows.
    pub(super) fn take_limit_hits(&mut self) -> Vec<(LimitHit, u32)> {
        let mut hits = Vec::new();
        self.engine.shard_state.take_events(|event| {
            if let EngineEvent::LimitReached { hit, flows } = event {
                hits.push((hit, flows));
            }
        });
        hits
    }

    /// Drains the event queue, and returns the kind of the last limit hit and the prefix that it names.
    pub(super) fn take_last_limit_hit(&mut self) -> (LimitKind, String) {
        let (hit, _) = self.take_limit_hits().pop().expect("a limit was reported");
        (hit.kind, hit.counted_prefix().to_string())
    }
}
