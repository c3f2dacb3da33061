//! Tests `explain --policy` and `--expect` against what hosts experience once the policy is applied.

use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, Routing, VIRTUAL_GROUP_TOML};
use tidegate_lab::sys::{ProgramOutput, find_binary, run_in};
use tidegate_lab::traffic::connect;

use crate::common::cluster::{apply_policy_with_retry, policy_history, start_cluster, wait_enforced};
use crate::common::{start_lab, wait_until};
use crate::services::DENIED_TIMEOUT;
use crate::tcp_resets::{assert_works, open_connection};

const MANUAL_PAGE: &str = include_str!("../../../docs/operating/policy-changes.md");
const PUBLIC_ADDRESS: &str = "10.81.1.254";

fn zones() -> &'static str {
    &DEFAULT_POLICY[..DEFAULT_POLICY.find("[[application]]").unwrap()]
}

fn permit(from: &str, to: &str, port: u16) -> String {
    format!(
        "[[rule]]\nname = 'port-{port}'\nfrom = '{from}'\nto = '{to}'\nsource = 'any'\ndestination = 'any'\n\
         application = 'tcp/{port}'\naction = 'permit'\n"
    )
}

/// Runs the manual's script in the member's directory, with `policy` as its file.
fn run_recipe(member: LabMember<'_>, policy: &str, client: &str, server: &str) -> ProgramOutput {
    let section = MANUAL_PAGE.split_once("## Test a change before you deploy it").unwrap().1;
    let recipe = section.split_once("```sh\n").unwrap().1.split_once("```").unwrap().0;
    let recipe = recipe
        .replace("198.51.100.7", client)
        .replace("10.1.0.20", server)
        .replace("203.0.113.10", PUBLIC_ADDRESS);
    let recipe = recipe.replace("policy.toml", "git-policy.toml");
    let script = format!(
        "cd '{}'\nssh() {{ shift 2; '{}' --control '{}' \"$@\"; }}\n{recipe}",
        member.write_file("git-policy.toml", policy).unwrap().parent().unwrap().display(),
        find_binary("tidegate", "TIDEGATE_BIN").unwrap().display(),
        member.plan().control_socket.display()
    );
    run_in(Some(&member.netns()), "sh", &["-c", &script]).unwrap()
}

/// Fails if the script deploys a file that opens too much, or if hosts find other ports open than it has predicted.
#[lab_test]
fn recipe_predicts_what_hosts_experience() {
    let lab = start_cluster("explainci", 2, false, |spec| spec.routing = Routing::Virtual);
    let active = format!("{DEFAULT_POLICY}{VIRTUAL_GROUP_TOML}");
    apply_policy_with_retry(lab.member(1), &active);
    [1, 2].into_iter().for_each(|node| wait_enforced(lab.member(node), &active));
    let (client, server) = (&lab.plan().client.ipv4, &lab.server_v4(0).ip().to_string());
    let candidate = format!(
        "{}{VIRTUAL_GROUP_TOML}{}{}[[destination_nat]]\nname = 'web'\nfrom = 'outside'\n\
         destination = '{PUBLIC_ADDRESS}'\nprotocol = 'tcp'\ndestination_port = 443\naddress = '{server}'\n\
         [[source_nat]]\nname = 'out'\nfrom = 'inside'\nto = 'outside'\naddress = 'group'\n",
        zones(),
        permit("outside", "inside", 443),
        permit("inside", "outside", 25)
    );
    let address = |host: &str, port: u16| SocketAddr::new(host.parse().unwrap(), port);
    let listen = |host: &tidegate_lab::sys::Netns, port| {
        host.run(|| TcpListener::bind(("0.0.0.0", port))).unwrap().unwrap()
    };
    let _listeners = ([443, 22, 5432].map(|port| listen(&lab.server(), port)), listen(&lab.client(), 25));
    let flows = [
        (lab.client(), client, address(PUBLIC_ADDRESS, 443)),
        (lab.client(), client, address(PUBLIC_ADDRESS, 22)),
        (lab.client(), client, address(server, 5432)),
        (lab.server(), server, address(client, 25)),
    ];
    let assert_open = |expected: [bool; 4]| {
        for ((host, source, target), is_open) in flows.iter().zip(expected) {
            match is_open {
                true => {
                    wait_until("the port opens", || connect(host, *target, Duration::from_secs(1)).is_ok())
                }
                false => assert!(connect(host, *target, DENIED_TIMEOUT).is_err(), "{target}"),
            }
            let arguments = ["explain", "tcp", source, &target.to_string(), "--expect", "permit"];
            let output = lab.tidegate(&arguments).unwrap();
            assert_eq!(output.code, Some(if is_open { 0 } else { 5 }), "{output:?}");
        }
    };

    let revisions = policy_history(lab.member(1)).unwrap().len();
    for node in [1, 2] {
        let too_open = format!("{candidate}{}", permit("outside", "inside", 5432));
        let refused = run_recipe(lab.member(node), &too_open, client, server);
        assert!(refused.code == Some(5) && refused.stdout.contains("port-5432"), "{refused:?}");
    }
    assert_eq!(policy_history(lab.member(1)).unwrap().len(), revisions);
    assert_open([false, false, true, false]);

    let deployed = run_recipe(lab.member(2), &candidate, client, server);
    assert!(
        deployed.success && deployed.stdout.contains(&format!("translated to {PUBLIC_ADDRESS}")),
        "{deployed:?}"
    );
    assert_open([true, false, false, true]);
}

/// Fails if a session or the active policy's zones hide the candidate's answer, if the trace ignores a part of the
/// candidate or a block, or if a doubt meets an expectation.
#[lab_test]
fn candidate_decides_without_touching_the_node() {
    let lab = start_lab("explainfile", |_| ());
    let explain = |policy: &str, flow: &str, code: i32, text: &str| {
        let file = lab.member(1).write_file("candidate.toml", policy).unwrap();
        let line = format!("explain tcp {flow} --policy {}", file.display());
        let output = lab.tidegate(&line.split(' ').collect::<Vec<_>>()).unwrap();
        let has_text = output.stdout.contains(text) || output.stderr.contains(text);
        assert!(output.code == Some(code) && has_text, "{line}: {output:?}");
    };
    let (client, web) = (&lab.plan().client.ipv4, lab.server_v4(80));
    let mut connection = open_connection(&lab, web);
    let existing = format!("{} {web} --expect deny", connection[0].local_addr().unwrap());
    explain(zones(), &existing, 0, "denied by default");
    explain(DEFAULT_POLICY, &existing, 5, "expected deny");
    explain(&zones().replace("\"inside\"", "\"other\""), &existing, 0, "not in any zone");
    explain("[tpc]\n", &existing, 2, "candidate.toml:1:");

    let node = &lab.plan().nodes[0].ports.as_ref().unwrap().outside.ipv4;
    let closed = zones().replace("[\"any\"]", "[\"ping\"]");
    explain(&closed, &format!("{client} {node}:22 --expect deny"), 0, "`services` list");

    let rule = format!("{}{}", zones(), permit("outside", "inside", 80));
    let permitted = format!("{client} {web} --expect permit");
    explain(&format!("{rule}session_ttl = 7200\n"), &permitted, 0, "after 7200s (rule)");
    explain(&rule, &format!("{client} 10.81.2.77:80 --expect permit"), 0, "answers ARP");
    let timed = format!("{rule}expires = '2200-01-01T00:00:00Z'\n");
    explain(&timed, &permitted, 0, "active until");
    explain(&timed, &format!("{permitted} --at 2200-01-02T00:00:00Z"), 5, "expired");
    let uplink = format!("{rule}[[uplink]]\nname = 'isp'\ninterface = 'outside'\ngateway = '{client}'\n");
    for verdict in ["permit", "deny"] {
        explain(&rule, &format!("{client} 10.81.1.77:80 --expect {verdict}"), 1, "does not pass through");
        explain(&uplink, &format!("{client} 192.0.2.1:80 --expect {verdict}"), 1, "uncertain");
    }
    assert_works(&mut connection);

    let listed = rule.replace("source = 'any'", "source = 'staff'") + "[[address_list]]\nname = 'staff'\n";
    explain(&listed, &permitted, 5, "list staff stays empty");
    assert!(lab.tidegate(&["list", "add", "staff", client, "--undeclared"]).unwrap().success);
    explain(&listed, &permitted, 0, "in list staff");
    assert!(lab.tidegate(&["block", client, "--yes"]).unwrap().success);
    explain(&listed, &permitted, 5, "was blocked");
}
