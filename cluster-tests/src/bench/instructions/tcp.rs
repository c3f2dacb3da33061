//! The TCP loads of the instruction counts, between the hosts' real stacks.

use std::io::{self, Write};
use std::mem::MaybeUninit;
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use aya::Ebpf;
use nix::time::ClockId;
use socket2::SockRef;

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
/// The payload of a full segment with timestamps.
const SEGMENT_BYTES: f64 = 1448.0;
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

    /// Returns the machine's instructions for a full segment of one stream. Leaves the hosts without a route to each
    /// other.
    pub(super) fn count_per_segment(&self) -> Result<f64, LabError> {
        let lab: &Lab = self.forwarder.lab();
        let (client_address, server_address) = (&lab.plan().client.ipv4, &lab.plan().server.ipv4);
        let _detours: [Ebpf; 2] = [
            send_as_frames(&lab.client(), [client_address, server_address], &self.next_hops[0])?,
            send_as_frames(&lab.server(), [server_address, client_address], &self.next_hops[1])?,
        ];
        let mut receivers = vec![(lab.client(), "eth0"), (lab.server(), "eth0")];
        receivers.extend(self.next_hops.iter().filter(|(_, ifname)| *ifname != "eth0").cloned());
        receivers.iter().try_for_each(|(netns, ifname)| ReceiveThread::start(netns, ifname).map(drop))?;
        let fail = |error: io::Error| LabError::system("transfer data", error);
        let address: (&str, u16) = (server_address, BULK_PORT);
        let listener = lab.server().run(|| TcpListener::bind(address))?.map_err(fail)?;
        let sender = lab.client().run(|| TcpStream::connect(address))?.map_err(fail)?;
        let (receiver, _) = listener.accept().map_err(fail)?;
        let total =
            least_of_three(|| count_machine(|| transfer(&sender, &receiver, BULK_BYTES).map_err(fail)))?;
        Ok(total * SEGMENT_BYTES / BULK_BYTES as f64)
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
