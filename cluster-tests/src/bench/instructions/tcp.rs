//! The TCP loads of the instruction counts, between the hosts' real stacks.

use std::io::{self, Write};
use std::mem::MaybeUninit;
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use aya::Ebpf;
use nix::time::ClockId;
use socket2::SockRef;

use super::softirq::SoftirqClock;
use super::{least_of_three, on_packet_path};
use crate::LabError;
use crate::bench::connect_rate::open_connections;
use crate::bench::cpu::{ThreadSnapshot, find_processes};
use crate::bench::forwarder_lab::{ForwarderKind, ForwarderLab, format_mac, set_offloads};
use crate::bench::frames::interface_mac;
use crate::bench::receive_thread::ReceiveThread;
use crate::bench::redirect::attach_redirect;
use crate::lab::Lab;
use crate::sys::{Netns, StopFlag};

const CONNECTIONS: u64 = 1_000;
const BULK_BYTES: usize = 8 << 20;
/// A full segment with timestamps has a payload of 1,448 bytes.
const SEGMENTS: f64 = BULK_BYTES as f64 / 1448.0;
const BULK_PORT: u16 = 6000;
const IO_TIMEOUT: Duration = Duration::from_secs(20);

/// The client and the server of a lab.
pub(super) struct Hosts {
    forwarder: ForwarderLab,
    /// The neighbour of the client and that of the server, as a namespace and an interface.
    next_hops: [(Netns, &'static str); 2],
}

impl Hosts {
    pub(super) fn around(forwarder: ForwarderLab) -> Result<Hosts, LabError> {
        let lab: &Lab = forwarder.lab();
        if forwarder.kind() == ForwarderKind::BareRedirect {
            // Nothing on this path would complete a checksum.
            [lab.client(), lab.server()].iter().try_for_each(|host| set_offloads(host, "eth0 tx off"))?;
        }
        Ok(Hosts { next_hops: [(lab.node(), "outside"), (lab.node(), "inside")], forwarder })
    }

    /// Connects the hosts to each other, which shows their own share of a count.
    pub(super) fn connect_directly(stop: &StopFlag) -> Result<Hosts, LabError> {
        let forwarder = ForwarderLab::start(ForwarderKind::Absent, super::SESSION_CAPACITY, stop)?;
        let lab: &Lab = forwarder.lab();
        let hosts = [(lab.client(), &lab.plan().client.ipv4), (lab.server(), &lab.plan().server.ipv4)];
        hosts.iter().try_for_each(|(host, _)| host.ip("link delete eth0").map(drop))?;
        lab.client().ip(&format!("link add eth0 type veth peer name eth0 netns {}", lab.server().name()))?;
        for (host, address) in hosts {
            host.ip(&format!("address add {address}/16 dev eth0"))?;
            host.ip("link set eth0 up")?;
            set_offloads(&host, "eth0 gro on")?;
        }
        Ok(Hosts { next_hops: [(lab.server(), "eth0"), (lab.client(), "eth0")], forwarder })
    }

    /// Returns the machine's instructions for a connection that opens, exchanges 64 bytes and closes.
    pub(super) fn count_per_connection(&self, stop: &StopFlag) -> Result<f64, LabError> {
        let open = || open_connections(self.forwarder.lab(), CONNECTIONS, stop).map(drop);
        Ok(least_of_three(|| count_machine(open))? / CONNECTIONS as f64)
    }

    /// Opens one connection whose segments reach the node singly. Once it is dropped, the hosts have no route to each other.
    pub(super) fn open_stream(&self) -> Result<Stream, LabError> {
        let lab: &Lab = self.forwarder.lab();
        let (client_address, server_address) = (&lab.plan().client.ipv4, &lab.plan().server.ipv4);
        let detours: [Ebpf; 2] = [
            send_as_frames(&lab.client(), [client_address, server_address], &self.next_hops[0])?,
            send_as_frames(&lab.server(), [server_address, client_address], &self.next_hops[1])?,
        ];
        for host in [lab.client(), lab.server()] {
            ReceiveThread::start(&host, "eth0")?;
        }
        let mut node_pids = Vec::new();
        for (node, ifname) in self.next_hops.iter().filter(|(_, ifname)| *ifname != "eth0") {
            node_pids.push(ReceiveThread::start(node, ifname)?.pid);
        }
        let fail = |error: io::Error| LabError::system("open a connection", error);
        let address: (&str, u16) = (server_address, BULK_PORT);
        let listener = lab.server().run(|| TcpListener::bind(address))?.map_err(fail)?;
        let sender = lab.client().run(|| TcpStream::connect(address))?.map_err(fail)?;
        let (receiver, _) = listener.accept().map_err(fail)?;
        Ok(Stream { sender, receiver, node_pids, _detours: detours })
    }
}

/// A connection for bulk transfers from the client to the server.
pub(super) struct Stream {
    sender: TcpStream,
    receiver: TcpStream,
    /// The node's receive threads.
    node_pids: Vec<i32>,
    _detours: [Ebpf; 2],
}

impl Stream {
    /// Returns the machine's instructions for a full segment.
    pub(super) fn count_with_hosts(&self) -> Result<f64, LabError> {
        Ok(least_of_three(|| count_machine(|| self.transfer()))? / SEGMENTS)
    }

    /// Returns the node's instructions for a full segment, including its share of the acknowledgements.
    ///
    /// A host receives the packets of Linux and of TC mode in a softirq, on top of the node's thread that has sent them.
    /// The node's own work needs no softirq, so their time is subtracted.
    pub(super) fn count_at_node(&self) -> Result<f64, LabError> {
        let threads = self.node_pids.as_slice().try_into();
        let softirqs =
            SoftirqClock::start(threads.map_err(|_| LabError::CheckFailed("the lab has no node".into()))?)?;
        let pids: Vec<i32> = [find_processes("tidegate\n")?, self.node_pids.clone()].concat();
        let total: f64 = least_of_three(|| {
            let (before, softirqs_before) = (ThreadSnapshot::read(&pids)?, softirqs.read_ns()?);
            self.transfer()?;
            let in_softirqs: u64 = softirqs.read_ns()?.wrapping_sub(softirqs_before);
            Ok(on_packet_path(&ThreadSnapshot::read(&pids)?.since(&before)) - in_softirqs)
        })?;
        Ok(total / SEGMENTS)
    }

    fn transfer(&self) -> Result<(), LabError> {
        transfer(&self.sender, &self.receiver, BULK_BYTES)
            .map_err(|error| LabError::system("transfer data", error))
    }
}

/// Returns the instructions of this process, and of all threads that handle packets, while `work` runs.
fn count_machine(work: impl FnOnce() -> Result<(), LabError>) -> Result<u64, LabError> {
    let own_time = || {
        ClockId::CLOCK_PROCESS_CPUTIME_ID
            .now()
            .map(Duration::from)
            .map_err(|errno| LabError::system("read the CPU time", errno))
    };
    let mut pids = Vec::new();
    for prefix in ["ksoftirqd/", "napi/", "tidegate\n"] {
        pids.extend(find_processes(prefix)?);
    }
    let (others_before, own_before) = (ThreadSnapshot::read(&pids)?, own_time()?);
    work()?;
    let own: Duration = own_time()? - own_before;
    Ok(own.as_nanos() as u64 + on_packet_path(&ThreadSnapshot::read(&pids)?.since(&others_before)))
}

/// Routes a host's packets through a veth pair of its own, whose XDP program passes them on. The next hop then receives
/// single frames with complete checksums, as from a NIC.
fn send_as_frames(
    host: &Netns,
    [source, destination]: [&str; 2],
    (next_hop, next_hop_interface): &(Netns, &str),
) -> Result<Ebpf, LabError> {
    host.ip("link add out up type veth peer name turn")?;
    host.ip("link set turn up")?;
    host.ip(&format!(
        "neighbour add {destination} lladdr {} dev out",
        format_mac(interface_mac(host, "turn")?)
    ))?;
    host.ip(&format!("route add {destination} dev out src {source}"))?;
    host.set_sysctl("net/ipv4/conf/all/rp_filter", "0")?;
    host.set_sysctl("net/ipv4/conf/eth0/rp_filter", "0")?;
    set_offloads(host, "out tx off")?;
    attach_redirect(host, ["turn", "eth0"], [(host, "eth0"), (next_hop, next_hop_interface)], None)
}

fn transfer(mut sender: &TcpStream, receiver: &TcpStream, length: usize) -> io::Result<()> {
    const CHUNK_BYTES: usize = 1 << 18;
    sender.set_write_timeout(Some(IO_TIMEOUT))?;
    receiver.set_read_timeout(Some(IO_TIMEOUT))?;
    std::thread::scope(|scope| {
        let sink = scope.spawn(|| {
            let mut buffer = vec![MaybeUninit::uninit(); CHUNK_BYTES];
            let mut received: usize = 0;
            while received < length {
                // The flag discards the data without copying it.
                match SockRef::from(receiver).recv_with_flags(&mut buffer, nix::libc::MSG_TRUNC)? {
                    0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                    count => received += count,
                }
            }
            Ok(())
        });
        let chunk = vec![0; CHUNK_BYTES];
        let sent = (0..length / CHUNK_BYTES).try_for_each(|_| sender.write_all(&chunk));
        sent.and(sink.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}
