//! Tests for requests between daemons. Responses must be complete, use bounded memory, and be available only
//! to firewall nodes.

use crate::support::*;
use futures::{FutureExt, StreamExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tidegate_sync::cluster::Role;
use tidegate_sync_net::cluster::{NodeRequest, NodeRequestHandler, NodeResponse};

const CHUNK_BYTES: usize = 32 << 10;

/// Returns a handler that replies with as many parts as the path specifies, and counts them in `chunks_produced`. The
/// path "broken" returns an error halfway, and "fault" panics there.
fn streaming_handler(chunks_produced: Arc<AtomicU64>) -> NodeRequestHandler {
    Arc::new(move |from, request| {
        let chunks_produced = chunks_produced.clone();
        async move {
            let chunk_count: u64 = request.path.parse().unwrap_or(10);
            let (should_fail, should_panic) = (request.path == "broken", request.path == "fault");
            let text = format!("{from} {} {:?}\n", request.requested_by, request.body.map(|b| b.len()));
            let first = futures::stream::iter([Ok(text.into())]);
            let rest = futures::stream::iter(0..chunk_count).map(move |n| {
                chunks_produced.fetch_add(1, Ordering::Relaxed);
                assert!(!should_panic || n < 5, "a fault in who answers");
                if should_fail && n == 5 {
                    Err("no more".to_owned())
                } else {
                    Ok(vec![n as u8; CHUNK_BYTES].into())
                }
            });
            NodeResponse { status: 207, body: first.chain(rest).boxed() }
        }
        .boxed()
    })
}

fn node_request(path: &str, body: Option<Vec<u8>>) -> NodeRequest {
    NodeRequest { path: path.to_owned(), body, requested_by: "uid 0 (root)".to_owned() }
}

#[test]
fn responses_are_complete_and_denied_to_witnesses() {
    let temp_dir = tempfile::tempdir().unwrap();
    let nodes = start_three_members(temp_dir.path(), Role::Witness);
    let (a, b, witness) = (&nodes[0], &nodes[1], &nodes[2]);
    let early_response =
        a.block_on(a.cluster().send_request(b.id(), &node_request("1", None), TEST_TIMEOUT)).unwrap();
    assert_eq!(early_response.status, 503, "before there is somebody to answer");
    let chunks_produced = Arc::new(AtomicU64::new(0));
    b.cluster().set_request_handler(streaming_handler(chunks_produced.clone()));
    let response = a
        .block_on(a.cluster().send_request(b.id(), &node_request("3", Some(vec![7; 1000])), TEST_TIMEOUT))
        .unwrap();
    assert_eq!(response.status, 207);
    let body = a.block_on(response.read_to_end(1 << 20)).unwrap();
    // Fails if the responder trusts the identity that the requester claims.
    let first_line = format!("{} uid 0 (root) (via node {}) Some(1000)\n", a.id(), a.id());
    assert!(body.starts_with(first_line.as_bytes()), "{}", String::from_utf8_lossy(&body[..80]));
    assert_eq!(body.len(), first_line.len() + 3 * CHUNK_BYTES);
    // Fails if a truncated response is mistaken for a complete one.
    for path in ["broken", "fault"] {
        let result = a.block_on(async {
            let failing_request = node_request(path, None);
            a.cluster()
                .send_request(b.id(), &failing_request, TEST_TIMEOUT)
                .await?
                .read_to_end(64 << 20)
                .await
        });
        assert!(result.is_err(), "{path}: {} bytes", result.unwrap_or_default().len());
    }
    let long_response =
        a.block_on(a.cluster().send_request(b.id(), &node_request("100", None), TEST_TIMEOUT)).unwrap();
    assert!(a.block_on(long_response.read_to_end(1 << 20)).unwrap_err().contains("too long"));
    // Fails if a witness gets a response, because witnesses must not see sessions.
    let witness_response = witness
        .block_on(witness.cluster().send_request(b.id(), &node_request("1", None), TEST_TIMEOUT))
        .unwrap();
    assert_eq!(witness_response.status, 403);
}

/// Fails if a node executes a request that the requester has already abandoned. The request may arrive
/// seconds later.
#[test]
fn abandoned_requests_are_not_executed() {
    let temp_dir = tempfile::tempdir().unwrap();
    let nodes = start_three_members(temp_dir.path(), Role::Node);
    let (a, b) = (&nodes[0], &nodes[1]);
    let executed = Arc::new(AtomicU64::new(0));
    let handler_counter = executed.clone();
    b.cluster().set_request_handler(Arc::new(move |_, _| {
        handler_counter.fetch_add(1, Ordering::SeqCst);
        async { NodeResponse { status: 200, body: futures::stream::empty().boxed() } }.boxed()
    }));
    let change_request = node_request("x", Some(vec![1]));
    let send_request =
        || a.block_on(a.cluster().send_request(b.id(), &change_request, TEST_TIMEOUT)).unwrap().status;
    assert_eq!(send_request(), 200);
    // With both workers of its runtime held, `a` transmits nothing until the requests have been abandoned.
    let barrier = Arc::new(std::sync::Barrier::new(3));
    for barrier in [barrier.clone(), barrier.clone()] {
        a.block_on(async { drop(tokio::spawn(async move { [barrier.wait(), barrier.wait()] })) });
    }
    barrier.wait();
    for _ in 0..20 {
        assert!(
            a.block_on(async {
                a.cluster().send_request(b.id(), &change_request, TEST_TIMEOUT).now_or_never()
            })
            .is_none()
        );
    }
    barrier.wait();
    assert_eq!(send_request(), 200);
    assert_eq!(executed.load(Ordering::SeqCst), 2);
}

#[test]
fn slow_reader_blocks_only_its_own_responses() {
    let temp_dir = tempfile::tempdir().unwrap();
    let nodes = start_three_members(temp_dir.path(), Role::Node);
    let (a, b) = (&nodes[0], &nodes[1]);
    let chunks_produced = Arc::new(AtomicU64::new(0));
    b.cluster().set_request_handler(streaming_handler(chunks_produced.clone()));
    let send_request = || {
        a.block_on(a.cluster().send_request(b.id(), &node_request("1000000", None), TEST_TIMEOUT)).unwrap()
    };
    let mut stalled_responses: Vec<_> = (0..8).map(|_| send_request()).collect();
    assert_eq!(send_request().status, 503, "a ninth at the same time");
    // The responses stall when the flow control windows are full. Without backpressure, each would produce 32
    // GiB.
    let mut before = u64::MAX;
    wait_until("them to stand still", || {
        std::thread::sleep(std::time::Duration::from_millis(300));
        std::mem::replace(&mut before, chunks_produced.load(Ordering::Relaxed))
            == chunks_produced.load(Ordering::Relaxed)
    });
    assert!(before * (CHUNK_BYTES as u64) < 64 << 20, "{before} parts");
    // Fails if the stalled responses block the connection, so that no other request is answered.
    let reports = a.block_on(a.cluster().collect_status_reports(TEST_TIMEOUT));
    assert!(reports.iter().all(|(.., report)| report.is_ok()), "{reports:?}");
    assert_eq!(a.apply_policy("meanwhile"), 2);
    // The responses resume where they stalled, and are cancelled when their readers are dropped.
    for response in &mut stalled_responses {
        assert!(a.block_on(response.next_chunk()).unwrap().is_some());
    }
    drop(stalled_responses);
    wait_until("places to be free again", || send_request().status == 207);
}
