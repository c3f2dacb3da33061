//! Compares a mirror that follows random changes with a fresh dump.

use super::route_lookup::{run_in_namespace, set_up_router};
use super::*;
use tidegate_test_support::SeededRng;

fn random_command(rng: &mut SeededRng) -> String {
    let (is_v6, link) = (rng.below(2) == 0, rng.below(3));
    let host =
        |link: u64, n: u64| if is_v6 { format!("fd09:{link}::{n}") } else { format!("10.9.{link}.{n}") };
    let via = |rng: &mut SeededRng| format!("via {}", host(rng.below(3), 5 + rng.below(2)));
    let (object, address) = (
        10 + link + 10 * u64::from(is_v6),
        format!("{}/{}", host(link, 1), if is_v6 { "64 nodad" } else { "24" }),
    );
    let prefix = rng.choose(if is_v6 {
        &["fd40::/16", "fd40::/32", "fd40::/32 from fd50::/16"]
    } else {
        &["10.128.0.0/9", "10.128.0.0/16"]
    });
    let key =
        format!("{prefix} metric {} table {}", rng.choose(&["5", "6"]), rng.choose(&["main", "main", "100"]));
    let verb = rng.choose(&["add", "replace", "replace", "append", "prepend", "del"]);
    match rng.below(40) {
        0 => format!(
            "link set a{link} down\nlink set a{link} up\naddress add fd09:{link}::1/64 dev a{link} nodad"
        ),
        1 => format!("address del {address} dev a{link}\naddress add {address} dev a{link}"),
        2 => format!("nexthop del id {object}"),
        3..6 => format!("nexthop replace id {object} via {} dev a{link}", host(link, 5 + rng.below(2))),
        6..9 => format!("route {verb} {key} nhid {object}"),
        9..11 => format!("route {verb} blackhole {key}"),
        11..14 => format!(
            "neigh {} {} dev a{link} lladdr 02:00:00:00:00:0{}",
            rng.choose(&["replace", "del"]),
            host(link, 7),
            rng.below(2)
        ),
        14..19 => format!("route del {key}"),
        19..23 => format!("route del {key} {}", via(rng)),
        23..29 => format!("route {verb} {key} nexthop {} weight 2 nexthop {}", via(rng), via(rng)),
        _ => format!("route {verb} {key} {}", via(rng)),
    }
}

/// Lists the routes and neighbours, in an order that does not depend on the history of the mirror.
pub(super) fn contents(mirror: &MirrorHandle) -> Vec<String> {
    let state = mirror.subscribe_updates().borrow().forwarding_state.clone();
    let mut lines: Vec<String> = state.neighbour_macs.iter().map(|it| format!("{it:?}")).collect();
    for table in [&state.routes.main_table].into_iter().chain(&state.routes.other_tables) {
        lines.extend(
            table.prefixes().iter().map(|it| format!("{it} {:?} {:?}", table.get(it), table.details(it))),
        );
    }
    lines
}

#[root_test]
fn mirror_equals_fresh_dump_after_random_changes() {
    let (lab, ports) = (&MirrorLab::new(), || (0..3).map(port_binding).collect());
    set_up_router(lab);
    lab.ip_in_mirror_netns(&["rule", "add", "from", "10.5.0.0/16", "table", "100"]);
    lab.run_mirror_with_ports(ports(), |mirror| async move {
        let (mut rng, batch) = (SeededRng::new(93), tempfile::NamedTempFile::new().unwrap().into_temp_path());
        for round in 0..600 {
            let commands: String =
                (0..[1, 1, 1, 5][round % 4]).map(|_| random_command(&mut rng) + "\n").collect();
            std::fs::write(&batch, &commands).unwrap();
            // Some commands fail, because their route exists or is missing.
            run_in_namespace(lab, "ip", &["-force", "-batch", batch.to_str().unwrap()]);
            let (fresh_mirror, fresh) = KernelMirror::new(ports());
            let task = tokio::spawn(fresh_mirror.run());
            let converged = tokio::time::timeout(Duration::from_secs(10), async {
                while !fresh.status().in_sync
                    || mirror.status().behind_since.is_some()
                    || contents(&mirror) != contents(&fresh)
                {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            });
            assert!(
                converged.await.is_ok(),
                "round {round}: {commands}{:#?}\n{:#?}",
                contents(&mirror),
                contents(&fresh)
            );
            task.abort();
        }
    });
}
