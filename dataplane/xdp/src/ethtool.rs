//! Reads and changes NIC driver settings through the `SIOCETHTOOL` ioctl.

use std::os::fd::AsRawFd;
use std::os::unix::net::UnixDatagram;

const SIOCETHTOOL: libc::c_ulong = 0x8946;
const ETHTOOL_GDRVINFO: u32 = 0x03;
const ETHTOOL_GSTRINGS: u32 = 0x1b;
const ETHTOOL_GFEATURES: u32 = 0x3a;
const ETHTOOL_SFEATURES: u32 = 0x3b;
const ETHTOOL_GCHANNELS: u32 = 0x3c;
/// The string set that holds the names of the features.
const ETH_SS_FEATURES: u32 = 4;

/// `struct ethtool_channels` of <linux/ethtool.h>.
#[repr(C)]
#[derive(Default)]
struct Channels {
    command: u32,
    max_channel_counts: [u32; 4],
    rx_count: u32,
    tx_count: u32,
    other_count: u32,
    combined_count: u32,
}

/// `struct ethtool_drvinfo`.
#[repr(C)]
struct DriverInfo {
    command: u32,
    driver: [u8; 32],
    unused_fields: [u8; 160],
}

/// The number of 32-bit words of features that are read. The kernel has two.
const FEATURE_WORDS: usize = 4;

/// The offloads that are switched on (`ethtool -k`), as a bitmask.
pub(crate) type OffloadFeatures = [u32; FEATURE_WORDS];

/// `struct ethtool_gfeatures` with room for `size` blocks, each of which is: available, requested, active,
/// never changed.
#[repr(C)]
struct EthtoolGetFeatures {
    command: u32,
    block_count: u32,
    feature_blocks: [[u32; 4]; FEATURE_WORDS],
}

/// `struct ethtool_sfeatures`. Each block is: the features to change, and their requested values.
#[repr(C)]
struct EthtoolSetFeatures {
    command: u32,
    block_count: u32,
    feature_blocks: [[u32; 2]; FEATURE_WORDS],
}

/// `struct ethtool_gstrings` with one name for each feature bit.
#[repr(C)]
struct FeatureNames {
    command: u32,
    string_set: u32,
    count: u32,
    names: [[u8; 32]; FEATURE_WORDS * 32],
}

/// A structure that starts with an ethtool command number. The command must access no memory outside the
/// structure.
trait EthtoolCommand {}
impl EthtoolCommand for Channels {}
impl EthtoolCommand for DriverInfo {}
impl EthtoolCommand for EthtoolGetFeatures {}
impl EthtoolCommand for EthtoolSetFeatures {}
// The kernel writes all names, so `read_features` must first have shown that they fit.
impl EthtoolCommand for FeatureNames {}

/// Runs an ethtool command on the named interface. Returns true on success.
fn ethtool_ioctl<C: EthtoolCommand>(name: &str, command: &mut C) -> bool {
    #[repr(C)]
    struct EthtoolRequest<C> {
        name: [u8; libc::IFNAMSIZ],
        data: *mut C,
        // `struct ifreq` is 40 bytes; the kernel copies all of them.
        padding: [u8; 16],
    }
    // Any socket in this network namespace works, and this kind needs no address.
    let Ok(socket) = UnixDatagram::unbound() else { return false };
    let mut request =
        EthtoolRequest { name: [0; libc::IFNAMSIZ], data: std::ptr::from_mut(command), padding: [0; 16] };
    if name.len() >= libc::IFNAMSIZ {
        return false;
    }
    request.name[..name.len()].copy_from_slice(name.as_bytes());
    // SAFETY: `request` has the size and layout of `struct ifreq` on this architecture, and its name is
    // NUL-terminated. Its `data` points to the structure that the command expects, which outlives the call.
    let ret = unsafe { libc::ioctl(socket.as_raw_fd(), SIOCETHTOOL, std::ptr::from_mut(&mut request)) };
    ret == 0
}

/// Returns the numbers of receive and transmit queues in use, or `None` if the driver does not report them.
pub(crate) fn rx_tx_queue_counts(name: &str) -> Option<(u32, u32)> {
    let mut channels = Channels { command: ETHTOOL_GCHANNELS, ..Channels::default() };
    ethtool_ioctl(name, &mut channels)
        .then_some((channels.rx_count + channels.combined_count, channels.tx_count + channels.combined_count))
}

/// Returns the active features of an interface, or zeros if they cannot be read.
pub(crate) fn active_features(name: &str) -> OffloadFeatures {
    read_features(name).map_or_else(Default::default, |it| it.feature_blocks.map(|[_, _, active, _]| active))
}

/// Returns `None` if the features cannot be read, or if the kernel has more than `FEATURE_WORDS` words of them.
fn read_features(name: &str) -> Option<EthtoolGetFeatures> {
    let mut features: EthtoolGetFeatures = EthtoolGetFeatures {
        command: ETHTOOL_GFEATURES,
        block_count: FEATURE_WORDS as u32,
        feature_blocks: Default::default(),
    };
    (ethtool_ioctl(name, &mut features) && features.block_count as usize <= FEATURE_WORDS).then_some(features)
}

/// Returns the name of the interface's driver, or an empty string if it cannot be read.
pub(crate) fn driver_name(name: &str) -> String {
    let mut info = DriverInfo { command: ETHTOOL_GDRVINFO, driver: [0; 32], unused_fields: [0; 160] };
    ethtool_ioctl(name, &mut info);
    let driver = info.driver.split(|byte| *byte == 0).next().unwrap_or_default();
    String::from_utf8_lossy(driver).into_owned()
}

/// Disables VLAN tag stripping (`rxvlan`), so that received frames keep their tags. Returns true if stripping
/// is off afterwards, or if the interface's offload flags cannot be read.
pub(crate) fn disable_rx_vlan_offload(name: &str) -> bool {
    // Both must go in one request: while only one is requested, `bnxt_en` inverts both at every update of its features.
    set_features(name, &["rx-vlan-hw-parse", "rx-vlan-stag-hw-parse"], false).unwrap_or(true)
}

/// Switches features on or off in one request, and returns true if all have the wanted state afterwards.
pub(crate) fn set_features(name: &str, feature_names: &[&str], is_on: bool) -> Option<bool> {
    let features: EthtoolGetFeatures = read_features(name)?;
    // The bit numbers differ between kernels.
    let mut known = FeatureNames {
        command: ETHTOOL_GSTRINGS,
        string_set: ETH_SS_FEATURES,
        count: 0,
        names: [[0; 32]; FEATURE_WORDS * 32],
    };
    ethtool_ioctl(name, &mut known);
    let words_and_masks: Vec<Option<(usize, u32)>> = feature_names
        .iter()
        .map(|wanted| {
            let bit = known
                .names
                .iter()
                .position(|it| it.split(|byte| *byte == 0).next() == Some(wanted.as_bytes()))?;
            Some((bit / 32, 1 << (bit % 32)))
        })
        .collect();
    let mut change = EthtoolSetFeatures {
        command: ETHTOOL_SFEATURES,
        block_count: features.block_count,
        feature_blocks: Default::default(),
    };
    let wanted: u32 = if is_on { u32::MAX } else { 0 };
    for &(word, mask) in words_and_masks.iter().flatten() {
        let [changeable, requested, active, _] = features.feature_blocks[word];
        change.feature_blocks[word][0] |= mask & changeable & ((requested ^ wanted) | (active ^ wanted));
        change.feature_blocks[word][1] |= mask & wanted;
    }
    // Reading again without a change would take another program's change for the kernel's refusal.
    let mut active = features.feature_blocks.map(|[_, _, active, _]| active);
    if change.feature_blocks.iter().any(|[to_change, _]| *to_change != 0) {
        ethtool_ioctl(name, &mut change);
        active = active_features(name);
    }
    let words_and_masks: Vec<(usize, u32)> = words_and_masks.into_iter().collect::<Option<_>>()?;
    Some(words_and_masks.iter().all(|&(word, mask)| active[word] & mask == wanted & mask))
}
