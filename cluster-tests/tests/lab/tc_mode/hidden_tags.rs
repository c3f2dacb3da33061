//! Tests the choice of the hook for a veth that hides VLAN tags. `cluster-tests/vm/stray-tags.sh` sends tagged frames.

use std::os::unix::fs::PermissionsExt;

use tidegate_lab::sys::find_binary;

use super::*;

/// Without the kernel's BTF, the daemon cannot find the function that reads a veth's tags, as before Linux 6.8.
fn restart_without_btf(lab: &TestLab) {
    let (node, binary) = (lab.member(1), find_binary("tidegate", "TIDEGATE_BIN").unwrap());
    let script = format!(
        "#!/bin/sh\nexec unshare -m sh -ec 'mount -t tmpfs none /sys/kernel/btf; exec \"$@\"' sh {} \"$@\"\n",
        binary.display()
    );
    let file = node.write_file("daemon.sh", &script).unwrap();
    std::fs::set_permissions(&file, PermissionsExt::from_mode(0o700)).unwrap();
    node.kill().unwrap();
    node.spawn_binary(file).unwrap();
    node.wait_ready(&StopFlag::default()).unwrap();
}

#[lab_test]
fn only_the_key_keeps_native_xdp() {
    let mut lab = start_lab("tctags", |spec| (spec.uses_tc, spec.no_fastpath_reason) = (false, None));
    let flow = start_flow(&lab);
    for (hook, mode, note) in [
        ("xdp", "native", "VLAN tags are not visible"),
        ("auto", "tc", "outside uses TC mode because XDP programs cannot see its VLAN tags"),
    ] {
        restart_with_hook(&mut lab, hook);
        restart_without_btf(&lab);
        wait_until(&format!("the hook {hook} gives the mode {mode}, with a note"), || {
            let port = outside_port(&lab);
            port["xdp_mode"] == mode && port["note"].to_string().contains(note)
        });
        assert_flows(&flow);
    }
}
