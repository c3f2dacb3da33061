//! A DNS server on the lab's server host. Every name has the same A records, with a TTL of 1 s, and no AAAA
//! record.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use super::TestLab;

/// Number of addresses in a rotating answer. This many fit into one unfragmented datagram.
const ROTATING_ANSWER_SIZE: u32 = 88;
const HEADER_BYTES: usize = 12;

enum Answer {
    Fixed(Ipv4Addr),
    /// Each answer consists of new addresses, starting at `next`.
    Rotating {
        next: u32,
    },
}

impl Answer {
    fn next_addresses(&mut self) -> Vec<Ipv4Addr> {
        match self {
            Answer::Fixed(address) => vec![*address],
            Answer::Rotating { next } => {
                let first = *next;
                *next += ROTATING_ANSWER_SIZE;
                (first..*next).map(Ipv4Addr::from).collect()
            }
        }
    }
}

/// Answers queries until it is dropped.
pub struct DnsServer {
    answer: Arc<Mutex<Answer>>,
    should_stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl DnsServer {
    /// Starts a server that resolves every name to `address`.
    pub fn start(lab: &TestLab, address: &str) -> DnsServer {
        let bind_address = lab.server_v4(53);
        let socket = lab.server().run(|| UdpSocket::bind(bind_address)).unwrap().unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        let answer = Arc::new(Mutex::new(Answer::Fixed(address.parse().unwrap())));
        let should_stop = Arc::new(AtomicBool::new(false));
        let thread = std::thread::spawn({
            let (answer, should_stop) = (answer.clone(), should_stop.clone());
            move || {
                while !should_stop.load(Ordering::Relaxed) {
                    answer_query(&socket, &answer);
                }
            }
        });
        DnsServer { answer, should_stop, thread: Some(thread) }
    }

    /// Resolves every name to `address` from now on.
    pub fn set_address(&self, address: &str) {
        *self.answer.lock().unwrap() = Answer::Fixed(address.parse().unwrap());
    }

    /// Fills every answer with new addresses from now on. Three answers exceed the limit of addresses per
    /// name.
    pub fn rotate_addresses(&self) {
        *self.answer.lock().unwrap() = Answer::Rotating { next: Ipv4Addr::new(198, 18, 0, 0).into() };
    }
}

impl Drop for DnsServer {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            eprintln!("the DNS server has panicked");
        }
    }
}

/// Answers one query, if one arrives before the socket's timeout.
fn answer_query(socket: &UdpSocket, answer: &Mutex<Answer>) {
    let mut query = [0_u8; 512];
    let Ok((_, from)) = socket.recv_from(&mut query) else { return };
    let name_bytes = query[HEADER_BYTES..].iter().position(|byte| *byte == 0).unwrap() + 1;
    // The name is followed by the record type and the class.
    let mut response = query[..HEADER_BYTES + name_bytes + 4].to_vec();
    let is_a_query = response.ends_with(&[0, 1, 0, 1]);
    let addresses = if is_a_query { answer.lock().unwrap().next_addresses() } else { Vec::new() };
    response[2] |= 0x80;
    response[6..HEADER_BYTES].fill(0);
    response[7] = u8::try_from(addresses.len()).unwrap();
    for address in addresses {
        response.extend_from_slice(&[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4]);
        response.extend_from_slice(&address.octets());
    }
    // The node that asked may have lost its link in the meantime.
    if let Err(error) = socket.send_to(&response, from) {
        eprintln!("cannot answer {from}: {error}");
    }
}
