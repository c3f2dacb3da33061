//! Command-line arguments of `block` and `unblock`.

use super::policy::parse_duration;
use clap::Args;
use ipnet::IpNet;
use std::net::IpAddr;
use std::time::Duration;
use tidegate_api::UnblockRequest;

/// Arguments of `block`.
#[derive(Args, Debug)]
pub struct BlockArgs {
    /// Address or prefix to block. Omit it to list the current blocks.
    #[arg(value_name = "ADDRESS", value_parser = parse_prefix)]
    pub prefix: Option<IpNet>,
    /// Remove the block automatically after this time, such as 10m or 1h.
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration, requires = "prefix")]
    pub duration: Option<Duration>,
    /// Reason for the block, which is shown in the list of blocks.
    ///
    /// The limit is 200 characters.
    #[arg(long, value_name = "TEXT", requires = "prefix")]
    pub why: Option<String>,
    /// Add no second block if exactly this address or prefix is already blocked.
    ///
    /// An existing block keeps its expiry and its reason. A block that expires is not enough unless --for is
    /// given.
    #[arg(long, requires = "prefix")]
    pub if_needed: bool,
    /// With --if-needed, count only a block that has the reason in --why, and was made for at least as long.
    #[arg(long, requires = "if_needed")]
    pub same_reason: bool,
    /// Refuse a new block if there are already 4,000, so that automatic bans leave room for operators.
    #[arg(long, requires = "prefix")]
    pub keep_reserve: bool,
}

fn parse_prefix(text: &str) -> Result<IpNet, &'static str> {
    let prefix = text.parse().or_else(|_| text.parse::<IpAddr>().map(|ip| ip.to_canonical().into()));
    prefix.map_err(|_| "expected an IP address, or a prefix such as 192.0.2.0/24")
}

pub(crate) fn parse_unblock_target(text: &str) -> Result<UnblockRequest, &'static str> {
    match u64::from_str_radix(text, 16) {
        Ok(_) => Ok(UnblockRequest::BlockId(text.to_owned())),
        Err(_) => parse_prefix(text).map(UnblockRequest::Prefix),
    }
}
