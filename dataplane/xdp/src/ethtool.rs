//! What a device's driver is asked and told through `ethtool`'s call.

use std::os::fd::AsRawFd;
use std::os::unix::net::UnixDatagram;

const SIOCETHTOOL: libc::c_ulong = 0x8946;
const ETHTOOL_GDRVINFO: u32 = 0x03;
const ETHTOOL_GFLAGS: u32 = 0x25;
const ETHTOOL_SFLAGS: u32 = 0x26;
const ETHTOOL_GFEATURES: u32 = 0x3a;
const ETHTOOL_GCHANNELS: u32 = 0x3c;
/// The hardware takes VLAN tags out of received frames (`rxvlan`), or puts them into sent ones (`txvlan`).
const ETH_FLAG_RXVLAN: u32 = 1 << 8;
const ETH_FLAG_TXVLAN: u32 = 1 << 7;

/// `struct ethtool_channels` of <linux/ethtool.h>.
#[repr(C)]
#[derive(Default)]
struct Channels {
    command: u32,
    max: [u32; 4],
    rx: u32,
    tx: u32,
    other: u32,
    combined: u32,
}

/// `struct ethtool_drvinfo`.
#[repr(C)]
struct DriverInfo {
    command: u32,
    driver: [u8; 32],
    rest: [u8; 160],
}

/// `struct ethtool_value`.
#[repr(C)]
struct EthtoolValue {
    command: u32,
    data: u32,
}

/// The number of 32-bit words of features that are read. The kernel has two.
const FEATURE_WORDS: usize = 4;

/// The offloads that are switched on (`ethtool -k`), as a bitmask.
pub(crate) type Features = [u32; FEATURE_WORDS];

/// `struct ethtool_gfeatures` with room for `size` blocks, each of which is: available, requested, active, never changed.
#[repr(C)]
struct FeatureBlocks {
    command: u32,
    size: u32,
    blocks: [[u32; 4]; FEATURE_WORDS],
}

/// A structure that begins with the number of a command which reads and writes that structure alone.
trait EthtoolCommand {}
impl EthtoolCommand for Channels {}
impl EthtoolCommand for DriverInfo {}
impl EthtoolCommand for FeatureBlocks {}
impl EthtoolCommand for EthtoolValue {}

/// Whether the driver answered.
fn ask<C: EthtoolCommand>(name: &str, command: &mut C) -> bool {
    #[repr(C)]
    struct EthtoolRequest<C> {
        name: [u8; libc::IFNAMSIZ],
        data: *mut C,
        // `struct ifreq` is 40 bytes; the kernel copies all of them.
        rest: [u8; 16],
    }
    // Any socket of this network namespace will do; this kind needs no address.
    let Ok(socket) = UnixDatagram::unbound() else { return false };
    let mut request =
        EthtoolRequest { name: [0; libc::IFNAMSIZ], data: std::ptr::from_mut(command), rest: [0; 16] };
    if name.len() >= libc::IFNAMSIZ {
        return false;
    }
    request.name[..name.len()].copy_from_slice(name.as_bytes());
    // SAFETY: the request has the size and layout of `struct ifreq` on this architecture, its name ends
    // with a zero, and its data points to the structure of its command, which outlives the call.
    let ret = unsafe { libc::ioctl(socket.as_raw_fd(), SIOCETHTOOL, std::ptr::from_mut(&mut request)) };
    ret == 0
}

/// Receive and transmit queues in use, as the driver says; `None` when it does not.
pub(crate) fn channels(name: &str) -> Option<(u32, u32)> {
    let mut channels = Channels { command: ETHTOOL_GCHANNELS, ..Channels::default() };
    ask(name, &mut channels).then_some((channels.rx + channels.combined, channels.tx + channels.combined))
}

/// Returns the active features of an interface, or zeros if they cannot be read.
pub(crate) fn features(name: &str) -> Features {
    let mut features: FeatureBlocks =
        FeatureBlocks { command: ETHTOOL_GFEATURES, size: FEATURE_WORDS as u32, blocks: Default::default() };
    ask(name, &mut features);
    features.blocks.map(|[_, _, active, _]| active)
}

/// The name of its driver; empty when it does not say.
pub(crate) fn driver(name: &str) -> String {
    let mut info = DriverInfo { command: ETHTOOL_GDRVINFO, driver: [0; 32], rest: [0; 160] };
    ask(name, &mut info);
    let driver = info.driver.split(|byte| *byte == 0).next().unwrap_or_default();
    String::from_utf8_lossy(driver).into_owned()
}

/// Has the hardware leave VLAN tags in received frames; whether it does.
pub(crate) fn keep_vlan_tags(name: &str) -> bool {
    switch_off(name, ETH_FLAG_RXVLAN)
}

/// Has the kernel put VLAN tags into the frames that it sends by a device; whether it does.
pub(crate) fn send_vlan_tags(name: &str) -> bool {
    switch_off(name, ETH_FLAG_TXVLAN)
}

/// Whether the device is without that afterwards.
fn switch_off(name: &str, flag: u32) -> bool {
    let switched_on = || {
        let mut flags = EthtoolValue { command: ETHTOOL_GFLAGS, data: 0 };
        (ask(name, &mut flags) && flags.data & flag != 0).then_some(flags.data)
    };
    let Some(flags) = switched_on() else { return true };
    let mut without = EthtoolValue { command: ETHTOOL_SFLAGS, data: flags & !flag };
    ask(name, &mut without) && switched_on().is_none()
}
