//! A UDP flow: numbered datagrams from one source port.

use super::ProbeClientShared;
use super::pace::FlowPace;
use crate::chunk::{CHUNK_BYTES, Compared, number_of};
use std::sync::Arc;
use tokio::net::UdpSocket;

pub(super) async fn run(shared: Arc<ProbeClientShared>, flow: usize, socket: UdpSocket, pace: FlowPace) {
    tokio::join!(say(&shared, flow, &socket, pace), hear(&shared, flow, &socket));
}

async fn say(shared: &ProbeClientShared, flow: usize, socket: &UdpSocket, mut pace: FlowPace) {
    loop {
        pace.next().await;
        if shared.is_ending() {
            return;
        }
        let number = shared.with(|book, now| book.flow(flow).send(now));
        // A datagram that cannot be sent gets no reply, and is later counted as lost.
        let _ = socket.send(&shared.ask(flow, number).encode()).await;
    }
}

async fn hear(shared: &ProbeClientShared, flow: usize, socket: &UdpSocket) {
    // One extra byte, so that an oversized datagram is not truncated to the valid length.
    let mut datagram = [0; CHUNK_BYTES + 1];
    loop {
        // An error here only reports that an earlier datagram was rejected on its path.
        let Ok(length) = socket.recv(&mut datagram).await else { continue };
        let Some((number, back)) = number_of(&datagram[..length], shared.run, flow as u32) else {
            shared.with(|book, _| book.flow(flow).take_rubbish(length));
            continue;
        };
        let ask = shared.ask(flow, number);
        let compared = ask.compare(back);
        shared.with(|book, now| match compared {
            Compared::Back { wrong_bytes, answer } => {
                book.flow(flow).hear(now);
                book.flow(flow).take_datagram(number, wrong_bytes);
                answer.into_iter().for_each(|answer| book.take_answer(ask.port, answer));
            }
            Compared::Other => book.flow(flow).take_rubbish(length),
        });
    }
}
