//! Tests for requests between daemons. Responses must be complete, use bounded memory, and be available only
//! to firewall nodes.

use crate::support::*;
use futures::{FutureExt, StreamExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tidegate_sync::cluster::Role;
use tidegate_sync_net::cluster::{NodeAnswer, NodeHandler, NodeRequest};

const PART: usize = 32 << 10;

/// Returns a handler that replies with as many parts as the path specifies, and counts them in `made`. The
/// path "broken" returns an error halfway, and "fault" panics there.
fn handler(made: Arc<AtomicU64>) -> NodeHandler {
    Arc::new(move |from, request| {
        let made = made.clone();
        async move {
            let parts: u64 = request.path.parse().unwrap_or(10);
            let (broken, fault) = (request.path == "broken", request.path == "fault");
            let text = format!("{from} {} {:?}\n", request.by, request.body.map(|b| b.len()));
            let first = futures::stream::iter([Ok(text.into())]);
            let rest = futures::stream::iter(0..parts).map(move |n| {
                made.fetch_add(1, Ordering::Relaxed);
                assert!(!fault || n < 5, "a fault in who answers");
                if broken && n == 5 { Err("no more".to_owned()) } else { Ok(vec![n as u8; PART].into()) }
            });
            NodeAnswer { status: 207, body: first.chain(rest).boxed() }
        }
        .boxed()
    })
}

fn request(path: &str, body: Option<Vec<u8>>) -> NodeRequest {
    NodeRequest { path: path.to_owned(), body, by: "uid 0 (root)".to_owned() }
}

#[test]
fn answers_stream_whole_or_are_broken_and_a_witness_gets_none() {
    let home = tempfile::tempdir().unwrap();
    let nodes = three(home.path(), Role::Witness);
    let (a, b, witness) = (&nodes[0], &nodes[1], &nodes[2]);
    let early = a.run(a.cluster().ask_node(b.id(), &request("1", None), LONG)).unwrap();
    assert_eq!(early.status, 503, "before there is somebody to answer");
    let made = Arc::new(AtomicU64::new(0));
    b.cluster().answer_nodes(handler(made.clone()));
    let reply = a.run(a.cluster().ask_node(b.id(), &request("3", Some(vec![7; 1000])), LONG)).unwrap();
    assert_eq!(reply.status, 207);
    let body = a.run(reply.all(1 << 20)).unwrap();
    // Fails if the responder trusts the identity that the requester claims.
    let head = format!("{} uid 0 (root) (via node {}) Some(1000)\n", a.id(), a.id());
    assert!(body.starts_with(head.as_bytes()), "{}", String::from_utf8_lossy(&body[..80]));
    assert_eq!(body.len(), head.len() + 3 * PART);
    // Fails if a truncated response is mistaken for a complete one.
    for path in ["broken", "fault"] {
        let broken = a.run(async {
            let broken = request(path, None);
            a.cluster().ask_node(b.id(), &broken, LONG).await?.all(64 << 20).await
        });
        assert!(broken.is_err(), "{path}: {} bytes", broken.unwrap_or_default().len());
    }
    let long = a.run(a.cluster().ask_node(b.id(), &request("100", None), LONG)).unwrap();
    assert!(a.run(long.all(1 << 20)).unwrap_err().contains("too long"));
    // Fails if a witness gets a response, because witnesses must not see sessions.
    let refused = witness.run(witness.cluster().ask_node(b.id(), &request("1", None), LONG)).unwrap();
    assert_eq!(refused.status, 403);
}

/// Fails if a node executes a request that the requester has already abandoned. The request may arrive
/// seconds later.
#[test]
fn nothing_is_changed_for_an_asker_that_does_not_wait_any_more() {
    let home = tempfile::tempdir().unwrap();
    let nodes = three(home.path(), Role::Node);
    let (a, b) = (&nodes[0], &nodes[1]);
    let done = Arc::new(AtomicU64::new(0));
    let count = done.clone();
    b.cluster().answer_nodes(Arc::new(move |_, _| {
        count.fetch_add(1, Ordering::SeqCst);
        async { NodeAnswer { status: 200, body: futures::stream::empty().boxed() } }.boxed()
    }));
    let change = request("x", Some(vec![1]));
    let ask = || a.run(a.cluster().ask_node(b.id(), &change, LONG)).unwrap().status;
    assert_eq!(ask(), 200);
    for _ in 0..20 {
        // The request is sent, and its future is dropped before any response can arrive.
        assert!(a.run(async { a.cluster().ask_node(b.id(), &change, LONG).now_or_never() }).is_none());
    }
    assert_eq!(ask(), 200);
    // On a busy machine, a request may be executed before the requester abandons it.
    let done = done.load(Ordering::SeqCst);
    assert!((2..12).contains(&done), "{done} of 22 were carried out");
}

#[test]
fn a_slow_reader_holds_up_its_own_answers_and_nothing_else() {
    let home = tempfile::tempdir().unwrap();
    let nodes = three(home.path(), Role::Node);
    let (a, b) = (&nodes[0], &nodes[1]);
    let made = Arc::new(AtomicU64::new(0));
    b.cluster().answer_nodes(handler(made.clone()));
    let ask = || a.run(a.cluster().ask_node(b.id(), &request("1000000", None), LONG)).unwrap();
    let mut slow: Vec<_> = (0..8).map(|_| ask()).collect();
    assert_eq!(ask().status, 503, "a ninth at the same time");
    // The responses stall when the flow control windows are full. Without backpressure, each would produce 32
    // GiB.
    let mut before = u64::MAX;
    until("them to stand still", || {
        std::thread::sleep(std::time::Duration::from_millis(300));
        std::mem::replace(&mut before, made.load(Ordering::Relaxed)) == made.load(Ordering::Relaxed)
    });
    assert!(before * (PART as u64) < 64 << 20, "{before} parts");
    // Fails if the stalled responses block the connection, so that no other request is answered.
    let reports = a.run(a.cluster().reports(LONG));
    assert!(reports.iter().all(|(.., report)| report.is_ok()), "{reports:?}");
    assert_eq!(a.apply("meanwhile"), 2);
    // The responses resume where they stalled, and are cancelled when their readers are dropped.
    for reply in &mut slow {
        assert!(a.run(reply.next()).unwrap().is_some());
    }
    drop(slow);
    until("places to be free again", || ask().status == 207);
}
